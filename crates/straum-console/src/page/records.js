// The table of messages, whose rows expand to the whole message.
import { callApi } from './api.js'
import { badge, element, notice, table, tableRow } from './dom.js'
import { formatBytes, formatNumber, formatTimestamp, toSentence } from './format.js'

const COLUMNS = [['Timestamp', 'time'], ['Partition', 'number'], ['Offset', 'number'], ['Key', 'key'], ['Value', 'value']]

/** Creates the table. `show` sets its messages. The rows of those that remain are kept, so they stay expanded. */
export function messageTable(topic) {
  const node = table(COLUMNS, [], 'messages')
  const body = node.tBodies[0]
  let rows = new Map()
  function show(messages) {
    const next = new Map(messages.map(message => [message, rows.get(message) ?? messageRow(topic, message)]))
    for (const [message, row] of rows) if (!next.has(message)) row.remove()
    let following = null
    for (const row of [...next.values()].reverse()) {
      if (!row.parentNode) body.insertBefore(row, following)
      following = row
    }
    rows = next
    node.hidden = !messages.length
  }
  return { element: node, show }
}

const messageRow = (topic, message) => tableRow(COLUMNS, [
  formatTimestamp(message.time), String(message.partition), String(message.offset),
  element('div', { class: 'clamp' }, renderData(message.key)), expandableValue(topic, message),
])

const renderHex = ({ hex, size }) => `0x${hex}${hex.length < size * 2 ? '…' : ''}`

/** Renders a key, value or header: as text, as hex if it is binary, and with its schema id if it has one. */
function renderData(data) {
  if (!data) return element('span', { class: 'unknown' }, 'null')
  if (data.schema_id == null) return data.text ?? renderHex(data)
  const tone = data.error ? 'warning' : data.text == null ? 'neutral' : 'accent'
  return [badge(`schema ${data.schema_id}`, tone), ' ', data.text ?? (data.readable || renderHex(data))]
}

/** Creates a preview of the value that expands to the whole message. */
function expandableValue(topic, message) {
  const body = element('div')
  const details = element('details', {}, element('summary', { class: 'clamp' }, renderData(message.value)), body)
  details.addEventListener('toggle', async () => {
    if (!details.open || body.hasChildNodes()) return
    const { partition, offset, key, value, headers } = message
    const isTruncated = [key, value, ...headers.flat()].some(data => data?.is_truncated)
    try {
      body.replaceChildren(messageDetails(isTruncated ? await callApi('message', { topic, partition, offset }) : message))
    } catch (error) {
      body.replaceChildren(notice('bad', error.message))
    }
  })
  return details
}

function messageDetails({ key, value, headers, more_headers, producer }) {
  const properties = [
    ['Key', renderData(key)],
    ...headers.map(([name, value]) => ['Header ' + renderData(name), renderData(value)]),
    more_headers > 0 && ['Headers not shown', formatNumber(more_headers)],
    producer != null && ['Producer ID', producer],
    value && ['Value size', formatBytes(value.size)],
  ]
  return element('div', {},
    [decodingNote('key', key), decodingNote('value', value)],
    element('pre', { tabindex: 0 }, prettyPrint(value)),
    element('dl', {}, properties.filter(Boolean).map(([name, content]) => [element('dt', {}, name), element('dd', {}, content)])))
}

function decodingNote(part, data) {
  if (data?.error) return notice('warning', `The ${part} could not be decoded. ${toSentence(data.error)}`)
  return data?.readable != null && notice('neutral', `The ${part} seems to have schema id ${data.schema_id}. To decode it, start the broker with --schema-registry URL.`)
}

/** Renders a value, indenting it if it is a JSON object or array. */
function prettyPrint(value) {
  if (!value) return renderData(value)
  if (value.text == null) return [value.readable && `${value.readable}\n\n`, renderHex(value)]
  if (value.is_truncated) return `${value.text}\n… (truncated)`
  if (!/^\s*[[{]/.test(value.text)) return value.text
  try {
    JSON.parse(value.text)
  } catch {
    return value.text
  }
  const indented = indentJson(value.text)
  return indented.length <= MAX_INDENTED_LENGTH ? indented : value.text
}

/** Indentation can make a value 80 times as long, and a browser lays out about a megabyte per second. */
const MAX_INDENTED_LENGTH = 2_000_000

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
