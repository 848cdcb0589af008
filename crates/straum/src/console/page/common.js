// Helpers shared by all pages: the API client, DOM construction and formatting.

const csrfToken = document.querySelector('meta[name=token]').content

/** A failed API call. `status` is the HTTP status, or 0 if the broker did not respond. */
export class ApiError extends Error {
  constructor(message, status) {
    super(message)
    this.status = status
  }
}

/** Calls an endpoint of the console's API and returns its JSON response. */
export async function callApi(endpoint, params = {}) {
  const request = { method: 'POST', headers: { 'x-straum-token': csrfToken }, body: JSON.stringify(params) }
  const response = await fetch('console/api/' + endpoint, request).catch(() => {
    throw new ApiError('The broker is not responding. This page will reconnect automatically.', 0)
  })
  if (response.status === 412) location.reload() // The broker has restarted and has a new CSRF token.
  const body = await response.json().catch(() => ({ error: `The broker responded with HTTP status ${response.status}.` }))
  if (!response.ok) throw new ApiError(body.error, response.status)
  return body
}

/** Creates an element. String children become text nodes, never HTML, because record data is untrusted. */
export function element(tag, properties = {}, ...children) {
  const node = document.createElement(tag)
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith('on')) node.addEventListener(name.slice(2), value)
    else if (value === true) node.setAttribute(name, '')
    else if (value !== false && value != null) node.setAttribute(name, value)
  }
  node.append(...children.flat().filter(child => child != null))
  return node
}

export const link = (text, ...path) => element('a', { href: routeUrl(...path) }, text)
export const routeUrl = (...path) => '#/' + path.map(encodeURIComponent).join('/')

/**
 * Replaces a container's content. Unchanged content is left alone, which preserves the text selection and the focus.
 * Otherwise the focus moves to the corresponding new element.
 */
export function updateContent(container, ...content) {
  const next = container.cloneNode(false)
  next.append(...content)
  const oldDetails = container.querySelectorAll('details')
  next.querySelectorAll('details').forEach((details, index) => { details.open = oldDetails[index]?.open ?? false })
  if (next.isEqualNode(container)) return
  const focusable = () => [...container.querySelectorAll('a, button, summary')]
  const index = focusable().indexOf(document.activeElement)
  const { href } = document.activeElement
  container.replaceChildren(...next.childNodes)
  if (index >= 0) (focusable().find(node => href && node.href === href) ?? focusable()[index])?.focus()
}

/** Creates a table. A column is `[label, className]`; a row has one string or element per column. */
export function table(columns, rows, className = '') {
  const cell = (content, column) =>
    element('td', { role: 'cell', class: columns[column][1], 'data-label': columns[column][0] }, content)
  return element('table', { role: 'table', class: className },
    element('thead', { role: 'rowgroup' }, element('tr', { role: 'row' },
      columns.map(([label, style]) => element('th', { role: 'columnheader', scope: 'col', class: style }, label)))),
    element('tbody', { role: 'rowgroup' }, rows.map(row => element('tr', { role: 'row' }, row.map(cell)))))
}

/** Wraps a form control in its label. */
export const field = (label, input, className) => element('label', { class: className }, label, input)

export const dropdown = (name, options, selected) =>
  element('select', { name }, options.map(([value, text]) => element('option', { value, selected: value === selected }, text)))

/** Calls `handler` with the form's values on submit, and shows any error in `status`. */
export function onSubmit(form, status, handler) {
  form.addEventListener('submit', async event => {
    event.preventDefault()
    status.textContent = ''
    await handler(Object.fromEntries(new FormData(form))).catch(error => { status.textContent = error.message })
  })
}

export const formatNumber = number => number == null ? '–' : Math.round(number).toLocaleString('en')

/** Formats a count with its noun: "1 message", "2 messages". */
export const pluralize = (count, noun) => `${formatNumber(count)} ${noun}${count === 1 ? '' : 's'}`

export function formatBytes(bytes) {
  if (bytes == null) return '–'
  const units = ['B', 'KB', 'MB', 'GB', 'TB']
  const unit = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), units.length - 1)
  const scaled = bytes / 1000 ** unit
  return `${scaled.toFixed(unit > 0 && scaled < 10 ? 1 : 0)} ${units[unit]}`
}

export function formatDuration(ms) {
  const units = [['day', 86400e3], ['hour', 3600e3], ['minute', 60e3], ['second', 1e3]]
  const [unit, unitMs] = units.find(([, unitMs]) => ms >= unitMs) ?? units.at(-1)
  return pluralize(Math.floor(ms / unitMs), unit)
}

/** The last day of the year 9999, in Unix milliseconds. Producers can set any timestamp. */
const MAX_TIMESTAMP_MS = 253402214400e3

/** Formats a timestamp in the browser's time zone, with millisecond precision. */
export function formatTimestamp(ms) {
  if (ms < 0) return 'no timestamp'
  if (!(ms < MAX_TIMESTAMP_MS)) return 'after year 9999'
  const date = new Date(ms)
  return new Date(ms - date.getTimezoneOffset() * 60e3).toISOString().slice(0, 23).replace('T', ' ')
}

const timeZone = Intl.DateTimeFormat().resolvedOptions().timeZone

/** Formats a timestamp as the value of a `datetime-local` input. */
export const toDatetimeLocal = ms => formatTimestamp(ms).slice(0, 19).replace(' ', 'T')

/** Creates a labeled date and time input in the browser's time zone. */
export const timeField = (label, name, value) =>
  field(`${label} (${timeZone})`, element('input', { name, type: 'datetime-local', step: 1, value }))

export const toSentence = text => text[0].toUpperCase() + text.slice(1) + '.'

const samplesBySeries = new Map()

/**
 * Records a sample of a series and returns its change per second over the last minute.
 * Returns null until the samples span `minSeconds`.
 */
export function sampleRate(series, value, minSeconds = 1) {
  const now = performance.now() / 1000
  const samples = (samplesBySeries.get(series) ?? []).filter(([sampledAt]) => now - sampledAt < 60)
  samplesBySeries.set(series, [...samples, [now, value]])
  return samples.length && now - samples[0][0] >= minSeconds ? (value - samples[0][1]) / (now - samples[0][0]) : null
}

export const formatRate = perSecond => perSecond == null ? '…' : perSecond > 0 && perSecond < 1 ? '< 1/s' : `${formatNumber(perSecond)}/s`
