// What all pages need: questions to the broker, elements, and numbers for people.

const token = document.querySelector('meta[name=token]').content

/** A question that the broker has refused, or not answered. */
export class Problem extends Error {
  constructor(words, status) {
    super(words)
    this.status = status
  }
}

/** Asks the broker. */
export async function ask(name, question = {}) {
  const request = { method: 'POST', headers: { 'x-straum-token': token }, body: JSON.stringify(question) }
  const answer = await fetch('console/ask/' + name, request).catch(() => {
    throw new Problem('The broker does not answer. This page goes on when it does.', 0)
  })
  if (answer.status === 412) location.reload() // The broker was started again.
  const told = await answer.json().catch(() => ({ problem: `The broker answered with status ${answer.status}.` }))
  if (!answer.ok) throw new Problem(told.problem, answer.status)
  return told
}

/** An element. Texts become text, whatever is in them: records may have anything. */
export function element(tag, properties = {}, ...children) {
  const made = document.createElement(tag)
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith('on')) made.addEventListener(name.slice(2), value)
    else if (value === true) made.setAttribute(name, '')
    else if (value !== false && value != null) made.setAttribute(name, value)
  }
  made.append(...children.flat().filter(child => child != null))
  return made
}

export const link = (text, ...path) => element('a', { href: address(...path) }, text)
export const address = (...path) => '#/' + path.map(encodeURIComponent).join('/')

/** Shows something else in a place. What is the same stays, with its selection and its focus; else what took its place has the focus. */
export function fill(place, ...content) {
  const next = place.cloneNode(false)
  next.append(...content)
  const opened = place.querySelectorAll('details')
  next.querySelectorAll('details').forEach((details, index) => { details.open = opened[index]?.open ?? false })
  if (next.isEqualNode(place)) return
  const focusable = () => [...place.querySelectorAll('a, button, summary')]
  const index = focusable().indexOf(document.activeElement)
  const { href } = document.activeElement
  place.replaceChildren(...next.childNodes)
  if (index >= 0) (focusable().find(it => href && it.href === href) ?? focusable()[index])?.focus()
}

/** A table. A column is [label, class]; a row has a text or an element for each. */
export function table(columns, rows, kind = '') {
  const cell = (content, column) =>
    element('td', { role: 'cell', class: columns[column][1], 'data-label': columns[column][0] }, content)
  return element('table', { role: 'table', class: kind },
    element('thead', { role: 'rowgroup' }, element('tr', { role: 'row' },
      columns.map(([label, style]) => element('th', { role: 'columnheader', scope: 'col', class: style }, label)))),
    element('tbody', { role: 'rowgroup' }, rows.map(row => element('tr', { role: 'row' }, row.map(cell)))))
}

/** A field of a form with its label. */
export const field = (label, input, style) => element('label', { class: style }, label, input)

export const choice = (name, options, chosen) =>
  element('select', { name }, options.map(([value, text]) => element('option', { value, selected: value === chosen }, text)))

/** Lets a form do something, and says in `status` how it went. */
export function onSubmit(form, status, act) {
  form.addEventListener('submit', async event => {
    event.preventDefault()
    status.textContent = ''
    await act(Object.fromEntries(new FormData(form))).catch(problem => { status.textContent = problem.message })
  })
}

export const count = number => number == null ? '–' : Math.round(number).toLocaleString('en')

/** A number with its word: 1 message, 2 messages. */
export const counted = (number, word) => `${count(number)} ${word}${number === 1 ? '' : 's'}`

export function bytes(number) {
  if (number == null) return '–'
  const units = ['B', 'KB', 'MB', 'GB', 'TB']
  const unit = Math.min(Math.floor(Math.log10(Math.max(number, 1)) / 3), units.length - 1)
  const scaled = number / 1000 ** unit
  return `${scaled.toFixed(unit > 0 && scaled < 10 ? 1 : 0)} ${units[unit]}`
}

export function duration(ms) {
  const units = [['day', 86400e3], ['hour', 3600e3], ['minute', 60e3], ['second', 1e3]]
  const [word, length] = units.find(([, length]) => ms >= length) ?? units.at(-1)
  return counted(Math.floor(ms / length), word)
}

/** The end of the year 9999, in milliseconds. Producers may give messages any time. */
const LAST_MS = 253402214400e3

/** A time of this browser's zone, to the millisecond. */
export function time(ms) {
  if (ms < 0) return 'no time'
  if (!(ms < LAST_MS)) return 'after 9999'
  const at = new Date(ms)
  return new Date(ms - at.getTimezoneOffset() * 60e3).toISOString().slice(0, 23).replace('T', ' ')
}

const zone = Intl.DateTimeFormat().resolvedOptions().timeZone

/** A time as its field has it. */
export const timeValue = ms => time(ms).slice(0, 19).replace(' ', 'T')

/** A field for a time of this browser's zone. */
export const timeField = (label, name, value) =>
  field(`${label} (${zone})`, element('input', { name, type: 'datetime-local', step: 1, value }))

export const sentence = words => words[0].toUpperCase() + words.slice(1) + '.'

const looks = new Map()

/** How much a number grows in a second, by the looks of the last minute; null before they are so many seconds apart. */
export function growth(name, value, seconds = 1) {
  const now = performance.now() / 1000
  const known = (looks.get(name) ?? []).filter(([at]) => now - at < 60)
  looks.set(name, [...known, [now, value]])
  return known.length && now - known[0][0] >= seconds ? (value - known[0][1]) / (now - known[0][0]) : null
}

export const rate = perSecond => perSecond == null ? '…' : perSecond > 0 && perSecond < 1 ? '< 1/s' : `${count(perSecond)}/s`
