// A topic's message browser: the newest messages, and a cancelable search with a progress bar.
import {
  callApi, dropdown, element, field, formatBytes, formatNumber, formatTimestamp, onSubmit, pluralize, routeUrl, table, timeField,
  toDatetimeLocal,
} from './common.js'

/** The number of matches after which a search pauses until the user asks for more. */
const PAGE_SIZE = 50

const START_POSITIONS = [['', 'Newest'], ['earliest', 'Oldest'], ['time', 'Timestamp'], ['offset', 'Offset']]

/** The form fields that hold timestamps. URLs carry them as Unix milliseconds, so a link works in any time zone. */
const TIMESTAMP_FIELDS = ['time', 'until']

/**
 * Creates the message browser. `unstableCount` returns the number of messages that open transactions hide.
 * Returns the element and a `restart` function that runs the search again.
 */
export function messageBrowser(topic, partitionCount, unstableCount) {
  const list = element('div')
  const progress = element('div', { class: 'progress', role: 'status' })
  const [progressBar, progressText] = [element('progress', { 'aria-label': 'Search progress' }), element('span')]
  const stop = element('button', { type: 'button', onclick: () => { current.isStopped = true } }, 'Stop')
  const { form, readQuery, toQueryString } = searchForm(partitionCount)
  let current = null
  async function restart() {
    if (!form.isConnected) return // The user has navigated away.
    if (current) current.isStopped = true
    history.replaceState(null, '', routeUrl('topic', topic) + toQueryString())
    current = { query: { topic, ...readQuery() }, matches: [], isStopped: false, ranges: null }
    await loadPage(current)
  }
  async function loadPage(search) {
    search.isStopped = false
    progress.replaceChildren(progressBar, progressText, stop)
    const targetCount = search.matches.length + PAGE_SIZE
    let remaining = 1
    while (remaining > 0 && search.matches.length < targetCount && !search.isStopped) {
      const response = await callApi('search', { ...search.query, ranges: search.ranges })
      if (search !== current) return // A newer search has replaced this one.
      search.ranges = response.ranges
      search.matches.push(...response.messages)
      remaining = response.remaining
      render(search, response)
    }
    progress.replaceChildren(...resultSummary(search, remaining))
  }
  function render({ query, matches }, { remaining, total }) {
    const direction = query.from ? 1 : -1
    matches.sort((a, b) => direction * (a.time - b.time))
    list.replaceChildren(matches.length ? table(COLUMNS, matches.map(message => messageRow(topic, message)), 'messages') : '')
    Object.assign(progressBar, { max: total, value: total - remaining })
    progressText.textContent = `Scanned ${formatNumber(total - remaining)} of ${formatNumber(total)} offsets`
  }
  function resultSummary(search, remaining) {
    const count = search.matches.length
    const more = element('button', { type: 'button', onclick: () => loadPage(search) }, count ? 'Load more' : 'Continue')
    if (remaining > 0) return [`${pluralize(count, 'message')} found so far`, more]
    const summary = count ? `${pluralize(count, 'message')} found.` : 'No messages found.'
    return [unstableCount() > 0 ? `${summary} An open transaction hides ${pluralize(unstableCount(), 'message')} until it ends.` : summary]
  }
  onSubmit(form, progress, restart)
  return { element: element('section', { 'aria-label': 'Messages' }, form, list, progress), restart }
}

/** Creates the search form, prefilled from the URL. Also returns functions that read it as an API query and as a URL query string. */
function searchForm(partitionCount) {
  const partitionOptions = Array.from({ length: partitionCount }, (_, index) => [String(index), String(index)])
  const [startTime, endTime] = [timeField('Start time', 'time', toDatetimeLocal(Date.now())), timeField('End time', 'until')]
  const offset = field('Offset', element('input', { name: 'offset', type: 'number', min: 0, value: 0 }))
  const from = dropdown('from', START_POSITIONS)
  const toggleFields = () => { startTime.hidden = endTime.hidden = from.value !== 'time'; offset.hidden = from.value !== 'offset' }
  from.addEventListener('change', toggleFields)
  const form = element('form', { role: 'search' },
    field('Text in key, value or headers', element('input', { name: 'text', type: 'search', autocomplete: 'off' }), 'wide'),
    field('Key', element('input', { name: 'key', autocomplete: 'off' })),
    field('Start from', from), startTime, endTime, offset,
    partitionCount > 1 ? field('Partition', dropdown('partition', [['', 'All'], ...partitionOptions])) : null,
    element('button', { class: 'primary' }, 'Search'))
  for (const [name, value] of new URLSearchParams(location.hash.split('?')[1])) {
    const input = form.elements.namedItem(name)
    if (input) input.value = TIMESTAMP_FIELDS.includes(name) ? toDatetimeLocal(Number(value)) : value
  }
  toggleFields()
  const toQueryString = () => {
    const visible = [...new FormData(form)].filter(([name, value]) => value && form.elements[name].offsetParent)
    const params = new URLSearchParams(visible.map(([name, value]) => [name, TIMESTAMP_FIELDS.includes(name) ? Date.parse(value) : value]))
    return params.size ? '?' + params : ''
  }
  const readQuery = () => {
    const values = Object.fromEntries(new FormData(form))
    const offsetSpecs = { time: { time: Date.parse(values.time) || 0 }, offset: { offset: Number(values.offset) }, earliest: 'earliest' }
    const until = values.from === 'time' && values.until ? { time: Date.parse(values.until) } : null
    return { text: values.text, key: values.key, from: offsetSpecs[values.from], until, partition: values.partition ? Number(values.partition) : null }
  }
  return { form, readQuery, toQueryString }
}

const COLUMNS = [['Timestamp', 'time'], ['Partition', 'position'], ['Offset', 'position'], ['Key', 'key'], ['Value', 'value']]

const messageRow = (topic, message) => [
  formatTimestamp(message.time), String(message.partition), String(message.offset), renderData(message.key), expandableValue(topic, message),
]

/** Renders a key, value or header as text, as hex if it is binary, or as a placeholder if it is null. */
function renderData(data) {
  if (!data) return element('span', { class: 'null' }, 'null')
  return data.text ?? `0x${data.hex}${data.hex.length < data.size * 2 ? '…' : ''}`
}

/** Creates a preview of the value that expands to the whole message. */
function expandableValue(topic, message) {
  const body = element('div')
  const details = element('details', {}, element('summary', {}, renderData(message.value)), body)
  details.addEventListener('toggle', async () => {
    if (!details.open || body.hasChildNodes()) return
    const isTruncated = [message.key, message.value, ...message.headers.flat()].some(data => (data?.text ?? '').length < (data?.text == null ? 0 : data.size))
    const { partition, offset } = message
    body.replaceChildren(...messageDetails(isTruncated ? await callApi('message', { topic, partition, offset }) : message))
  })
  return details
}

function messageDetails({ partition, offset, time, key, value, headers, moreHeaders, producer }) {
  const properties = [
    ['Timestamp', formatTimestamp(time)], ['Partition', String(partition)], ['Offset', String(offset)], ['Key', renderData(key)],
    ...headers.map(([name, value]) => ['Header ' + renderData(name), renderData(value)]),
    ['Headers not shown', moreHeaders ? formatNumber(moreHeaders) : null],
    ['Producer ID', producer == null ? null : String(producer)], ['Value size', formatBytes(value?.size ?? 0)],
  ]
  const entries = properties.filter(([, content]) => content != null).flatMap(([name, content]) => [element('dt', {}, name), element('dd', {}, content)])
  return [element('pre', { tabindex: 0 }, prettyPrint(value)), element('dl', {}, entries)]
}

/** Renders a value, indenting it if it is a JSON object or array. */
function prettyPrint(value) {
  if (value?.text == null) return renderData(value)
  const suffix = new TextEncoder().encode(value.text).length < value.size ? '\n… (truncated)' : ''
  if (!/^\s*[[{]/.test(value.text)) return value.text + suffix
  try {
    JSON.parse(value.text)
  } catch {
    return value.text + suffix
  }
  return indentJson(value.text)
}

/** The maximum indentation depth. A small value can nest 100,000 levels deep, which would make the output quadratic in size. */
const MAX_DEPTH = 40

/** Indents JSON without reserializing it, so keys, strings and numbers appear exactly as produced. */
function indentJson(json) {
  let depth = 0
  const newline = depthChange => '\n' + '  '.repeat(Math.min(depth += depthChange, MAX_DEPTH))
  return json.replace(/"(?:[^"\\]+|\\.)*"|\s+|\{\s*\}|\[\s*\]|[[\]{},:]/g, token => {
    if (/^\s/.test(token)) return ''
    if (token === '{' || token === '[') return token + newline(1)
    if (token === '}' || token === ']') return newline(-1) + token
    return token === ',' ? ',' + newline(0) : token === ':' ? ': ' : token
  })
}
