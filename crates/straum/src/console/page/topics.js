// The topic list, and the page of one topic with its messages, partitions and configuration.
import {
  callApi, element, field, formatBytes, formatDuration, formatNumber, formatRate, link, pluralize, sampleRate, table, updateContent,
} from './common.js'
import { messageBrowser } from './messages.js'
import { produceForm } from './produce.js'

/** Summarizes a topic's retention limits and cleanup policy. */
function formatRetention({ 'cleanup.policy': [policy] = [], 'retention.ms': [ms] = [], 'retention.bytes': [bytes] = [] }) {
  const limits = [ms >= 0 && formatDuration(ms), bytes >= 0 && `${formatBytes(bytes)} per partition`].filter(Boolean)
  const compaction = policy?.includes('compact') ? 'compacted' : ''
  if (policy === 'compact') return compaction
  return [limits.join(' or ') || 'unlimited', compaction].filter(Boolean).join(', ')
}

const COLUMNS = [['Topic', 'name'], ['Messages', 'number'], ['Produce rate', 'number'], ['Size', 'number'], ['Partitions', 'number'], ['Retention', '']]

const topicRow = topic => [
  link(topic.name, 'topic', topic.name), formatNumber(topic.end - topic.start), formatRate(sampleRate('topic ' + topic.name, topic.end)),
  formatBytes(topic.bytes), formatNumber(topic.partitions), topic.configs ? formatRetention(topic.configs) : '–',
]

export async function showTopics(container) {
  const filter = element('input', { type: 'search', placeholder: 'Topic name', autocomplete: 'off' })
  const list = element('div')
  const more = element('button', { hidden: true, onclick: () => { pageCount += 1; return refresh() } }, 'Load more')
  let pageCount = 1
  async function refresh() {
    const filterText = filter.value
    const responses = []
    for (let page = 0; page < pageCount; page++) responses.push(await callApi('topics', { name: filterText, skip: page * 100 }))
    const topics = responses.flatMap(response => response.topics)
    const placeholder = topics.length ? null : await emptyState(filterText)
    if (filterText !== filter.value) return // A request for the new filter is in flight.
    more.hidden = topics.length >= responses[0].count
    updateContent(list, topics.length ? table(COLUMNS, topics.map(topicRow)) : placeholder)
  }
  filter.addEventListener('input', () => { pageCount = 1; return refresh() })
  await refresh()
  const form = element('form', { role: 'search', onsubmit: event => event.preventDefault() }, field('Filter topics', filter, 'wide'))
  container.append(element('h1', {}, 'Topics'), form, list, more)
  return refresh
}

async function emptyState(filterText) {
  if (filterText) return element('p', {}, 'No topics match the filter.')
  const { brokers, localBrokerId } = await callApi('cluster')
  const { host, port } = brokers.find(broker => broker.id === localBrokerId) ?? brokers[0]
  return element('p', {}, 'No topics yet. Producing to a topic creates it, for example with ',
    element('code', {}, `echo apple | kcat -P -b ${host}:${port} -t fruit`), '.')
}

export async function showTopic(container, name) {
  let topic = await callApi('topic', { topic: name })
  const stats = element('p', { class: 'stats' })
  const partitions = element('div')
  const browser = messageBrowser(name, topic.partitions.length, () => unstableCount(topic))
  container.append(element('h1', {}, name), stats, browser.element,
    collapsible('Produce message', produceForm(name, topic.partitions.length, browser.restart)),
    collapsible('Partitions', partitions), collapsible('Configuration', configTable(topic.configs)))
  async function refresh() {
    topic = await callApi('topic', { topic: name })
    updateContent(stats, ...topicStats(topic))
    updateContent(partitions, table([['Partition', 'number'], ['Start offset', 'number'], ['End offset', 'number'], ['Size', 'number']],
      topic.partitions.map(({ partition, start, end, bytes }) => [formatNumber(partition), formatNumber(start), formatNumber(end), formatBytes(bytes)])))
  }
  await refresh()
  await browser.restart()
  return refresh
}

const collapsible = (title, content) => element('details', { class: 'collapsible' }, element('summary', {}, title), content)

/** Returns the number of offsets between the last stable offset and the high watermark, over all partitions. */
const unstableCount = ({ partitions }) => partitions.reduce((sum, { end, stable }) => sum + (end ?? 0) - (stable ?? 0), 0)

function topicStats(topic) {
  const { name, partitions, configs } = topic
  const total = key => partitions.reduce((sum, partition) => sum + (partition[key] ?? 0), 0)
  const stat = (label, value) => element('span', {}, label + ' ', element('b', {}, value))
  const unstable = unstableCount(topic)
  return [
    stat('Messages', formatNumber(total('end') - total('start'))), stat('Produce rate', formatRate(sampleRate('topic ' + name, total('end')))),
    stat('Size', formatBytes(total('bytes'))), stat('Partitions', formatNumber(partitions.length)),
    configs && stat('Retention', formatRetention(configs)),
    unstable > 0 && stat('Hidden by open transactions', pluralize(unstable, 'message')),
  ].filter(Boolean)
}

function configTable(configs) {
  if (!configs) return element('p', {}, 'You are not authorized to view the configuration of this topic.')
  const [overrides, defaults] = [false, true].map(isDefault => Object.entries(configs).filter(([, config]) => config[1] === isDefault))
  const rows = [...overrides.map(([name, [value]]) => [name, value, 'Override']), ...defaults.map(([name, [value]]) => [name, value, 'Default'])]
  return element('div', {}, table([['Name', 'name'], ['Value', 'mono'], ['Source', 'muted']], rows))
}
