// The messages of a topic: the newest ones, and a search that shows how far it is and can be stopped.
import { address, ask, bytes, choice, count, counted, element, field, onSubmit, table, time, timeField, timeValue } from './parts.js'

/** So many messages are shown before somebody asks for more. */
const PAGE = 50

const BEGINNINGS = [['', 'newest first'], ['earliest', 'from the beginning'], ['time', 'from a time on'], ['offset', 'from an offset on']]

/** The fields of times. A link has them in milliseconds since 1970, so it means the same in every zone. */
const TIMES = ['time', 'until']

/** The part of a page that shows and finds messages. `held` says how many an open transaction hides. `renew` begins again. */
export function messages(topic, partitions, held) {
  const list = element('div')
  const progress = element('div', { class: 'progress', role: 'status' })
  const [bar, said] = [element('progress', { 'aria-label': 'Progress of the search' }), element('span')]
  const stop = element('button', { type: 'button', onclick: () => { search.isStopped = true } }, 'Stop')
  const { form, question, link } = finder(partitions)
  let search = null
  async function begin() {
    if (!form.isConnected) return // Another page has come.
    if (search) search.isStopped = true
    history.replaceState(null, '', address('topic', topic) + link())
    search = { question: { topic, ...question() }, found: [], isStopped: false, ways: null }
    await goOn(search)
  }
  async function goOn(own) {
    own.isStopped = false
    progress.replaceChildren(bar, said, stop)
    const wanted = own.found.length + PAGE
    let left = 1
    while (left > 0 && own.found.length < wanted && !own.isStopped) {
      const answer = await ask('search', { ...own.question, ways: own.ways })
      if (own !== search) return // Another search has begun.
      own.ways = answer.ways
      own.found.push(...answer.messages)
      left = answer.left
      draw(own, answer)
    }
    progress.replaceChildren(...outcome(own, left))
  }
  function draw(own, { left, all }) {
    const sign = own.question.from ? 1 : -1
    own.found.sort((one, other) => sign * (one.time - other.time))
    list.replaceChildren(own.found.length ? table(columns, own.found.map(it => row(topic, it)), 'messages') : '')
    Object.assign(bar, { max: all, value: all - left })
    said.textContent = `${count(all - left)} of ${count(all)} offsets`
  }
  function outcome(own, left) {
    const more = element('button', { type: 'button', onclick: () => goOn(own) }, own.found.length ? 'Find more' : 'Go on')
    if (left > 0) return [`${counted(own.found.length, 'message')} so far`, more]
    const end = own.found.length ? `${counted(own.found.length, 'message')}, and no more` : 'There is no such message'
    return [held() > 0 ? `${end}: an open transaction hides ${counted(held(), 'message')} until it ends.` : `${end}.`]
  }
  onSubmit(form, progress, begin)
  return { element: element('section', { 'aria-label': 'Messages' }, form, list, progress), renew: begin }
}

/** The form that says which messages are wanted, and a function that reads it. */
function finder(partitions) {
  const numbers = Array.from({ length: partitions }, (_, number) => [String(number), String(number)])
  const [at, until] = [timeField('Time', 'time', timeValue(Date.now())), timeField('Until', 'until')]
  const offset = field('Offset', element('input', { name: 'offset', type: 'number', min: 0, value: 0 }))
  const from = choice('from', BEGINNINGS)
  const adapt = () => { at.hidden = until.hidden = from.value !== 'time'; offset.hidden = from.value !== 'offset' }
  from.addEventListener('change', adapt)
  const form = element('form', { role: 'search' },
    field('Text in key, value or headers', element('input', { name: 'text', type: 'search', autocomplete: 'off' }), 'wide'),
    field('Key', element('input', { name: 'key', autocomplete: 'off' })),
    field('Order', from), at, until, offset,
    partitions > 1 ? field('Partition', choice('partition', [['', 'all'], ...numbers])) : null,
    element('button', { class: 'first' }, 'Find'))
  for (const [name, value] of new URLSearchParams(location.hash.split('?')[1])) {
    const input = form.elements.namedItem(name)
    if (input) input.value = TIMES.includes(name) ? timeValue(Number(value)) : value
  }
  adapt()
  const link = () => {
    const seen = [...new FormData(form)].filter(([name, value]) => value && form.elements[name].offsetParent)
    const given = new URLSearchParams(seen.map(([name, value]) => [name, TIMES.includes(name) ? Date.parse(value) : value]))
    return given.size ? '?' + given : ''
  }
  const question = () => {
    const given = Object.fromEntries(new FormData(form))
    const beginnings = { time: { time: Date.parse(given.time) || 0 }, offset: { offset: Number(given.offset) }, earliest: 'earliest' }
    const until = given.from === 'time' && given.until ? { time: Date.parse(given.until) } : null
    return { text: given.text, key: given.key, from: beginnings[given.from], until, partition: given.partition ? Number(given.partition) : null }
  }
  return { form, question, link }
}

const columns = [['Time', 'time'], ['Place', 'place'], ['Key', 'key'], ['Value', 'value']]

const row = (topic, message) => [
  time(message.time), `${message.partition}:${message.offset}`, shown(message.key, 'no key'), details(topic, message),
]

/** A text, or binary data in hexadecimal, or a word for nothing. */
function shown(data, nothing) {
  if (!data) return element('span', { class: 'gone' }, nothing)
  return data.text ?? `0x${data.hex}${data.hex.length < data.size * 2 ? '…' : ''}`
}

/** A value in short, and all of the message when it is opened. */
function details(topic, message) {
  const whole = element('div')
  const made = element('details', {}, element('summary', {}, shown(message.value, 'no value')), whole)
  made.addEventListener('toggle', async () => {
    if (!made.open || whole.hasChildNodes()) return
    const isCut = [message.key, message.value, ...message.headers.flat()].some(data => (data?.text ?? '').length < (data?.text == null ? 0 : data.size))
    const { partition, offset } = message
    whole.replaceChildren(...everything(isCut ? await ask('message', { topic, partition, offset }) : message))
  })
  return made
}

function everything({ partition, offset, time: at, key, value, headers, moreHeaders, producer }) {
  const facts = [
    ['time', time(at)], ['partition', String(partition)], ['offset', String(offset)], ['key', shown(key, 'none')],
    ...headers.map(([name, value]) => ['header ' + shown(name), shown(value, 'no value')]),
    ['more headers', moreHeaders ? count(moreHeaders) : null],
    ['producer', producer == null ? null : String(producer)], ['size', bytes(value?.size ?? 0)],
  ]
  const listed = facts.filter(([, fact]) => fact != null).flatMap(([name, fact]) => [element('dt', {}, name), element('dd', {}, fact)])
  return [element('pre', { tabindex: 0 }, pretty(value)), element('dl', {}, listed)]
}

/** A value as people read it: JSON with its structure. */
function pretty(value) {
  if (value?.text == null) return shown(value, 'no value')
  const rest = new TextEncoder().encode(value.text).length < value.size ? '\n… and more' : ''
  if (!/^\s*[[{]/.test(value.text)) return value.text + rest
  try {
    JSON.parse(value.text)
  } catch {
    return value.text + rest
  }
  return indented(value.text)
}

/** The largest indentation: a small text may have a hundred thousand brackets. */
const MAX_DEPTH = 40

/** JSON with its structure. Keys, texts and numbers stay as they were written. */
function indented(json) {
  let depth = 0
  const line = step => '\n' + '  '.repeat(Math.min(depth += step, MAX_DEPTH))
  return json.replace(/"(?:[^"\\]+|\\.)*"|\s+|\{\s*\}|\[\s*\]|[[\]{},:]/g, part => {
    if (/^\s/.test(part)) return ''
    if (part === '{' || part === '[') return part + line(1)
    if (part === '}' || part === ']') return line(-1) + part
    return part === ',' ? ',' + line(0) : part === ':' ? ': ' : part
  })
}
