// A topic's message browser: the newest messages, a cancelable search with a progress bar, and a live tail.
import { callApi } from './api.js'
import { optionalNumber } from './dialogs.js'
import { button, card, dropdown, element, field, input, notice, routeParams, routeUrl, showWhen, timeField, updateContent } from './dom.js'
import { formatNumber, pluralize, toDatetimeLocal, toSentence } from './format.js'
import { messageTable } from './records.js'

/** The number of matches after which a search pauses until the user asks for more. */
const PAGE_SIZE = 50

/** The pause between the polls of a live tail, and the number of messages that it keeps. */
const TAIL_INTERVAL_MS = 1000
const TAIL_MESSAGES = 200

const START_POSITIONS = [['', 'Newest'], ['earliest', 'Oldest'], ['time', 'Timestamp'], ['offset', 'Offset']]

/** The form fields that hold timestamps. URLs carry them as Unix milliseconds, so a link works in any time zone. */
const TIMESTAMP_FIELDS = ['time', 'until']

/** Fills a panel with the message browser. A `messageschange` event on the panel repeats the search. */
export function messageBrowser(panel, { name: topic }) {
  const [problems, status] = [element('div'), element('div', { class: 'progress', role: 'status' })]
  const list = messageTable(topic)
  const tailButton = button('Live tail', () => current.isTail ? stopTail() : start(true), { 'aria-pressed': 'false' })
  const { form, readQuery, toQueryString } = searchForm(tailButton)
  let current = null

  /** Replaces the current search, whose loop then ends. */
  function start(isTail) {
    history.replaceState(null, '', routeUrl('topic', topic) + toQueryString())
    current = { query: { topic, ...readQuery() }, isTail, matches: [], unknowns: new Set(), ranges: null }
    tailButton.setAttribute('aria-pressed', String(isTail))
    list.show([])
    return run(current, isTail ? tail : loadPage)
  }

  function stopTail() {
    current = { isTail: false }
    tailButton.setAttribute('aria-pressed', 'false')
    status.replaceChildren('Live tail stopped.')
  }

  const isCurrent = search => search === current && panel.isConnected

  const run = (search, task) => task(search).catch(error => {
    if (!isCurrent(search)) return
    updateContent(problems, notice('bad', error.message))
    status.replaceChildren()
  })

  function render(search) {
    list.show(search.matches)
    const reasons = [...search.unknowns].map(toSentence).join(' ')
    updateContent(problems, reasons !== '' && notice('warning', element('b', {}, 'Some messages may be missing or undecoded. '), reasons))
  }

  async function loadPage(search) {
    const [bar, text] = [element('progress', { 'aria-label': 'Search progress' }), element('span')]
    const [targetCount, direction] = [search.matches.length + PAGE_SIZE, search.query.from ? 1 : -1]
    let [isStopped, remaining, unvisitedCount] = [false, 1, 0]
    status.replaceChildren(bar, text, button('Stop', () => { isStopped = true }))
    // Any partition that has not been read yet may have the newest message.
    while (remaining > 0 && (search.matches.length < targetCount || unvisitedCount > 0) && !isStopped) {
      const response = await callApi('search', { ...search.query, ranges: search.ranges })
      if (!isCurrent(search)) return
      remaining = response.remaining
      unvisitedCount = response.unvisited_count
      search.ranges = response.ranges
      search.matches = mergeByTime(search.matches, response.messages, direction)
      response.unknowns.forEach(reason => search.unknowns.add(reason))
      render(search)
      Object.assign(bar, { max: response.total, value: response.total - remaining })
      text.textContent = `Scanned ${formatNumber(response.total - remaining)} of ${formatNumber(response.total)} offsets`
    }
    const count = search.matches.length
    if (remaining === 0) return status.replaceChildren(count ? `${pluralize(count, 'message')} found.` : 'No messages found.')
    const unvisited = unvisitedCount ? `, with ${pluralize(unvisitedCount, 'partition')} not yet searched` : ''
    status.replaceChildren(`${pluralize(count, 'message')} found so far${unvisited}`, button(count ? 'Load more' : 'Continue', () => run(search, loadPage)))
  }

  async function tail(search) {
    const since = {}
    let skipped = null // The first poll shows what is already there, so it skips nothing new.
    while (isCurrent(search)) {
      if (!document.hidden) {
        const request = { ...search.query, from: null, until: null, since }
        const response = await callApi('search', request).catch(error => {
          if (error.status && error.status !== 503) throw error
          return { messages: [], ends: {}, remaining: 0, unknowns: [error.message] }
        })
        if (!isCurrent(search)) return
        Object.assign(since, response.ends)
        skipped = skipped == null ? 0 : skipped + response.remaining
        search.matches = [...response.messages, ...search.matches].slice(0, TAIL_MESSAGES)
        search.unknowns = new Set(response.unknowns)
        render(search)
        updateContent(status, element('span', { class: 'live' }, 'Live'),
          skipped ? `Messages arrive faster than they can be shown: ${pluralize(skipped, 'offset')} skipped.` : 'New messages appear at the top.')
      }
      await new Promise(resolve => setTimeout(resolve, TAIL_INTERVAL_MS))
    }
  }

  form.addEventListener('submit', event => {
    event.preventDefault()
    start(current.isTail)
  })
  panel.addEventListener('messageschange', () => start(current.isTail))
  panel.append(form, problems, card(null, list.element, status))
  start(false)
}

/** Merges two lists by timestamp, and keeps each partition in offset order even if its timestamps are not. */
function mergeByTime(shown, added, direction) {
  const merged = [...shown]
  let index = 0
  for (const message of added) {
    index = Math.max(index, merged.findLastIndex(other => other.partition === message.partition) + 1)
    while (index < merged.length && direction * (merged[index].time - message.time) <= 0) index++
    merged.splice(index++, 0, message)
  }
  return merged
}

/** Creates the search form, prefilled from the URL. Also returns functions that read it as an API query and as a URL query string. */
function searchForm(tailButton) {
  const from = dropdown('from', START_POSITIONS)
  const form = element('form', { role: 'search', class: 'toolbar' },
    field('Text in key, value or headers', input('text', { type: 'search' }), { className: 'wide' }),
    field('Key', input('key')),
    field('Partition', input('partition', { type: 'number', min: 0, placeholder: 'All' }), { className: 'narrow' }),
    field('Start from', from),
    showWhen(from, ['time'], timeField('Start time', 'time', toDatetimeLocal(Date.now()))),
    showWhen(from, ['time'], timeField('End time', 'until')),
    showWhen(from, ['offset'], field('Offset', input('offset', { type: 'number', min: 0, value: 0 }), { className: 'narrow' })),
    element('button', {}, 'Search'), tailButton)
  for (const [name, value] of routeParams()) {
    const control = form.elements.namedItem(name)
    if (control) control.value = TIMESTAMP_FIELDS.includes(name) ? toDatetimeLocal(Number(value)) : value
  }
  from.dispatchEvent(new Event('change'))
  const filledFields = () => [...new FormData(form)].filter(([, value]) => value)
    .map(([name, value]) => [name, TIMESTAMP_FIELDS.includes(name) ? Date.parse(value) : value])
  const toQueryString = () => filledFields().length ? '?' + new URLSearchParams(filledFields()) : ''
  const readQuery = () => {
    const { text, key, partition, from, time = 0, until, offset = 0 } = Object.fromEntries(filledFields())
    const positions = { earliest: from, time: { time }, offset: { offset: Number(offset) } }
    return { text, key, partition: optionalNumber(partition), from: positions[from], until: until && { time: until } }
  }
  return { form, readQuery, toQueryString }
}
