// The building blocks of all pages.
import { toSentence, UNKNOWN } from './format.js'

/** Creates an element. String children become text nodes, never HTML, because names and records are untrusted. */
export function element(tag, properties = {}, ...children) {
  const node = document.createElement(tag)
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith('on')) node.addEventListener(name.slice(2), value)
    else if (value === true) node.setAttribute(name, '')
    else if (value !== false && value != null) node.setAttribute(name, value)
  }
  node.append(...present(children))
  return node
}

/** Flattens content, and drops what a condition has left out. */
const present = content => content.flat(Infinity).filter(child => child != null && child !== false)

export const routeUrl = (...path) => '#/' + path.map(encodeURIComponent).join('/')
export const link = (text, ...path) => element('a', { href: routeUrl(...path) }, text)
export const muted = (...content) => element('span', { class: 'muted' }, content)
export const footnote = (...content) => element('p', { class: 'footnote' }, content)
export const button = (label, onclick, properties = {}) => element('button', { type: 'button', onclick, ...properties }, label)

/** Creates a button that is disabled, with the reason as its tooltip, if there is an obstacle. */
export const action = (label, onclick, obstacle, className) =>
  button(label, onclick, { class: className, disabled: Boolean(obstacle), title: obstacle || null })

/** Creates a label whose `tone` is `good`, `warning`, `bad` or `neutral`. */
export const badge = (text, tone = 'neutral') => element('span', { class: `badge ${tone}` }, text)

export const notice = (tone, ...content) => element('p', { class: `notice ${tone}` }, content)

/** Creates the notice that says why some values on a page are unknown, if any are. */
export const unknownsNotice = reasons => reasons.length > 0 &&
  notice('warning', element('b', {}, 'Some values are unknown. '), reasons.map(toSentence).join(' '))

/** Creates a page's heading. `parent` is a link to the list that it belongs to. */
export const pageHeader = (title, actions = [], parent = null) => element('div', { class: 'page-header' },
  element('div', {}, parent && element('div', { class: 'parent' }, parent), element('h1', {}, title)),
  element('div', { class: 'actions' }, actions))

export const card = (title, ...content) => element('section', { class: 'card' }, title && element('h2', {}, title), content)

export const emptyState = (title, ...text) => element('div', { class: 'empty' }, element('b', {}, title), element('p', {}, text))

/** Dims the word for an unknown value. */
const markUnknown = content => content === UNKNOWN ? element('span', { class: 'unknown' }, content) : content

/** Creates a row of key figures. Each is `[label, value, detail]`. */
export const stats = figures => element('dl', { class: 'stats' }, figures.filter(Boolean).map(([label, value, detail]) =>
  element('div', {}, element('dt', {}, label), element('dd', {}, markUnknown(value)), detail && element('dd', { class: 'detail' }, detail))))

/**
 * Replaces a container's content. Unchanged content is left alone, which preserves the text selection and the focus.
 * Otherwise the focus moves to the corresponding new element.
 */
export function updateContent(container, ...content) {
  const next = container.cloneNode(false)
  next.append(...present(content))
  if (next.isEqualNode(container)) return
  const focusable = () => [...container.querySelectorAll('a, button')]
  const index = focusable().indexOf(document.activeElement)
  const { href } = document.activeElement
  container.replaceChildren(...next.childNodes)
  if (index >= 0) (focusable().find(node => href && node.href === href) ?? focusable()[index])?.focus({ preventScroll: true })
}

/** The maximum number of rows that a table renders. */
const MAX_ROWS = 1000

/** Creates a table row. The roles keep a table's semantics when narrow screens lay it out as a list. */
export const tableRow = (columns, cells) => element('tr', { role: 'row' }, cells.map((content, index) =>
  element('td', { role: 'cell', class: columns[index][1], 'data-label': columns[index][0] || null }, markUnknown(content))))

/** Creates a table. A column is `[label, className]`; a row has one string or element per column. */
export function table(columns, rows, className = null) {
  const headers = columns.map(([label, style]) => element('th', { role: 'columnheader', scope: 'col', class: style }, label))
  return element('table', { role: 'table', class: className },
    rows.length > MAX_ROWS && element('caption', {}, `Showing the first ${MAX_ROWS} of ${rows.length} rows.`),
    element('thead', { role: 'rowgroup' }, element('tr', { role: 'row' }, headers)),
    element('tbody', { role: 'rowgroup' }, rows.slice(0, MAX_ROWS).map(cells => tableRow(columns, cells))))
}

export const input = (name, properties = {}) => element('input', { name, autocomplete: 'off', ...properties })

/** Wraps a form control in its label. */
export const field = (label, control, { hint, className } = {}) =>
  element('div', { class: `field ${className ?? ''}` }, element('label', {}, element('span', {}, label), control), hint && element('small', {}, hint))

export const checkbox = (label, name, properties = {}) =>
  element('label', { class: 'checkbox' }, input(name, { type: 'checkbox', ...properties }), label)

/** Creates a `select`. An option is `[value, text]`. */
export const dropdown = (name, options, selected) =>
  element('select', { name }, options.map(([value, text]) => element('option', { value, selected: value === selected }, text)))

const timeZone = Intl.DateTimeFormat().resolvedOptions().timeZone

/** Creates a labeled date and time input in the browser's time zone. */
export const timeField = (label, name, value) => field(`${label} (${timeZone})`, input(name, { type: 'datetime-local', step: 1, value }))

/** Shows a part of a form, and includes its values, only while a `select` has one of these values. */
export function showWhen(select, values, part) {
  const toggle = () => {
    part.hidden = !values.includes(select.value)
    for (const control of part.querySelectorAll('input, select, textarea')) control.disabled = part.hidden
  }
  select.addEventListener('change', toggle)
  toggle()
  return part
}

/** Creates a search box that calls `onChange` shortly after the user stops typing. */
export function filterBox(label, onChange) {
  let timer
  const oninput = () => {
    clearTimeout(timer)
    timer = setTimeout(onChange, 150)
  }
  return input('filter', { type: 'search', class: 'filter', placeholder: label, 'aria-label': label, oninput })
}

/** Asks the entry point to refresh the current page now. */
export const requestRefresh = () => dispatchEvent(new Event('refresh'))

/** Parses the parameters after the `?` in the URL's fragment. */
export const routeParams = () => new URLSearchParams(location.hash.split('?')[1])
