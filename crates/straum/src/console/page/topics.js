// Topics: the list, and one with its messages, its partitions and its configuration.
import { ask, bytes, count, counted, duration, element, field, fill, growth, link, rate, table } from './parts.js'
import { messages } from './messages.js'
import { writer } from './writer.js'

/** How long messages stay, in words. */
function kept({ 'cleanup.policy': [policy] = [], 'retention.ms': [ms] = [], 'retention.bytes': [size] = [] }) {
  const limits = [ms >= 0 && duration(ms), size >= 0 && `${bytes(size)} a partition`].filter(Boolean)
  const newest = policy?.includes('compact') ? 'the newest of each key' : ''
  if (policy === 'compact') return newest
  return [limits.join(', at most ') || 'for ever', newest].filter(Boolean).join('; ')
}

const columns = [['Topic', 'name'], ['Messages', 'number'], ['New', 'number'], ['Size', 'number'], ['Partitions', 'number'], ['Kept', '']]

const row = topic => [
  link(topic.name, 'topic', topic.name), count(topic.end - topic.start), rate(growth('topic ' + topic.name, topic.end)),
  bytes(topic.bytes), count(topic.partitions), topic.configs ? kept(topic.configs) : '–',
]

export async function showTopics(place) {
  const name = element('input', { type: 'search', placeholder: 'A part of the name', autocomplete: 'off' })
  const list = element('div')
  const more = element('button', { hidden: true, onclick: () => { pages += 1; return draw() } }, 'Show more')
  let pages = 1
  async function draw() {
    const asked = name.value
    const answers = []
    for (let page = 0; page < pages; page++) answers.push(await ask('topics', { name: asked, skip: page * 100 }))
    const topics = answers.flatMap(answer => answer.topics)
    const none = topics.length ? null : await nothing(asked)
    if (asked !== name.value) return // Another answer is on its way.
    more.hidden = topics.length >= answers[0].count
    fill(list, topics.length ? table(columns, topics.map(row)) : none)
  }
  name.addEventListener('input', () => { pages = 1; return draw() })
  await draw()
  const find = element('form', { role: 'search', onsubmit: event => event.preventDefault() }, field('Find a topic', name, 'wide'))
  place.append(element('h1', {}, 'Topics'), find, list, more)
  return draw
}

async function nothing(asked) {
  if (asked) return element('p', {}, 'No topic has this in its name.')
  const { brokers, here } = await ask('cluster')
  const { host, port } = brokers.find(broker => broker.id === here) ?? brokers[0]
  return element('p', {}, 'There is no topic yet. A program that writes to one creates it, and so does ',
    element('code', {}, `echo apple | kcat -P -b ${host}:${port} -t fruit`), '.')
}

export async function showTopic(place, name) {
  let topic = await ask('topic', { topic: name })
  const facts = element('p', { class: 'facts' })
  const partitions = element('div')
  const list = messages(name, topic.partitions.length, () => held(topic))
  place.append(element('h1', {}, name), facts, list.element,
    part('Write a message', writer(name, topic.partitions.length, list.renew)), part('Partitions', partitions), part('Configuration', configuration(topic.configs)))
  async function draw() {
    topic = await ask('topic', { topic: name })
    fill(facts, ...describe(topic))
    fill(partitions, table([['Partition', 'number'], ['First offset', 'number'], ['End', 'number'], ['Size', 'number']],
      topic.partitions.map(it => [count(it.partition), count(it.start), count(it.end), bytes(it.bytes)])))
  }
  await draw()
  await list.renew()
  return draw
}

const part = (title, content) => element('details', { class: 'part' }, element('summary', {}, title), content)

/** The number of messages in or behind an open transaction. */
const held = ({ partitions }) => partitions.reduce((sum, it) => sum + (it.end ?? 0) - (it.stable ?? 0), 0)

function describe(topic) {
  const { name, partitions, configs } = topic
  const sum = field => partitions.reduce((sum, it) => sum + (it[field] ?? 0), 0)
  const fact = (value, words) => element('span', {}, element('b', {}, value), ' ' + words)
  const open = held(topic)
  return [
    fact(count(sum('end') - sum('start')), 'messages'), fact(rate(growth('topic ' + name, sum('end'))), 'new'), fact(bytes(sum('bytes')), ''),
    fact(count(partitions.length), partitions.length === 1 ? 'partition' : 'partitions'), configs && element('span', {}, 'kept ', element('b', {}, kept(configs))),
    open > 0 && element('span', {}, element('b', {}, counted(open, 'message')), ' behind the begin of an open transaction'),
  ].filter(Boolean)
}

function configuration(configs) {
  if (!configs) return element('p', {}, 'You may not see it.')
  const [changed, defaults] = [false, true].map(isDefault => Object.entries(configs).filter(([, config]) => config[1] === isDefault))
  const rows = [...changed.map(([name, [value]]) => [name, value, 'given']), ...defaults.map(([name, [value]]) => [name, value, 'default'])]
  return element('div', {}, table([['Name', 'name'], ['Value', 'mono'], ['', 'quiet']], rows))
}
