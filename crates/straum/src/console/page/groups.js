// The consumer group list, and the page of one group with its lag, members and offset reset form.
import {
  callApi, dropdown, element, field, formatNumber, formatRate, link, onSubmit, pluralize, sampleRate, table, timeField, toDatetimeLocal,
  toSentence, updateContent,
} from './common.js'

/** Returns the label for a group state. All transitional states are shown as "Rebalancing". */
const stateLabel = state => ['Empty', 'Stable', 'Dead'].includes(state) ? state : 'Rebalancing'

/** A group counts as stuck after this long without progress. Consumers auto-commit every 5 seconds by default. */
const STUCK_SECONDS = 15

/** Infers from the trend of a group's offsets and lag why it lags, and whether that merits a warning. Returns null if it has no lag. */
export function diagnoseLag({ name, state, lag, stableLag, offsetSum }) {
  const consumeRate = sampleRate('committed ' + name, offsetSum, STUCK_SECONDS)
  const lagRate = sampleRate('lag ' + name, lag, STUCK_SECONDS)
  if (!lag) return null
  if (state === 'Empty') return { cause: 'No active consumers', isWarning: true }
  if (!stableLag) return { cause: 'Blocked by an open transaction', isWarning: consumeRate != null && consumeRate <= 0 }
  if (consumeRate == null) return { cause: 'Measuring the consumption rate', isWarning: false }
  if (consumeRate <= 0) return { cause: 'Members are not committing offsets and may be stuck', isWarning: true }
  if (lagRate > 0 && lag > 10 * consumeRate) {
    return { cause: `Falling behind: ${formatRate(consumeRate)} consumed, ${formatRate(consumeRate + lagRate)} produced`, isWarning: true }
  }
  return { cause: `Catching up: ${formatRate(consumeRate)} consumed`, isWarning: false }
}

export async function showGroups(container) {
  const filter = element('input', { type: 'search', placeholder: 'Group ID', autocomplete: 'off' })
  const list = element('div')
  async function refresh() {
    const { groups, count, scanned } = await callApi('groups', { name: filter.value })
    const rows = groups.map(group =>
      [link(group.name, 'group', group.name), formatNumber(group.lag), stateLabel(group.state), diagnoseLag(group)?.cause ?? 'Up to date'])
    const truncationNote = count > groups.length
      ? element('p', { class: 'muted' }, `Showing the groups with the highest lag. Scanned ${formatNumber(scanned)} of ${formatNumber(count)} groups.`)
      : ''
    const emptyState = element('p', {}, filter.value ? 'No consumer groups match the filter.' : 'No consumer groups yet.')
    updateContent(list, rows.length ? table([['Group', 'name'], ['Lag', 'number'], ['State', ''], ['Status', '']], rows) : emptyState, truncationNote)
  }
  filter.addEventListener('input', refresh)
  await refresh()
  const form = element('form', { role: 'search', onsubmit: event => event.preventDefault() }, field('Filter consumer groups', filter, 'wide'))
  container.append(element('h1', {}, 'Consumer groups'), form, list, await otherCoordinatorsNote())
  return refresh
}

/** Returns a note that points to the other brokers, since each lists only the groups it coordinates. */
async function otherCoordinatorsNote() {
  const { isClustered } = await callApi('about')
  if (!isClustered) return ''
  const { brokers, localBrokerId } = await callApi('cluster')
  const peers = brokers.filter(broker => broker.id !== localBrokerId).map(broker => `${broker.host}:${broker.port}`)
  const text = peers.length ? `Only groups that this broker coordinates are listed. For the others, open the console of each other broker: ${peers.join(', ')}.` : ''
  return element('p', { class: 'muted' }, text)
}

export async function showGroup(container, name) {
  const summary = element('p')
  const [members, partitions, reset] = [element('div'), element('div'), element('div')]
  let couldReset = null
  async function refresh() {
    const group = await callApi('group', { group: name })
    const lag = sumBy(group.partitions, partitionLag)
    const stableLag = sumBy(group.partitions, ({ committed, stable }) => partitionLag({ committed, end: stable }))
    const offsetSum = sumBy(group.partitions, ({ committed }) => committed ?? 0)
    const cause = diagnoseLag({ name, state: group.state, lag, stableLag, offsetSum })?.cause
    updateContent(summary, element('b', {}, `Lag: ${pluralize(lag, 'message')}.`), ' ' + toSentence(cause ?? 'Up to date'), ...lagNotes(group))
    updateContent(members, memberTable(group))
    updateContent(partitions, partitionTable(group))
    const canReset = group.state === 'Empty' && group.partitions.length > 0
    if (canReset === couldReset) return
    couldReset = canReset
    reset.replaceChildren(canReset
      ? resetOffsetsForm(group, refresh)
      : element('p', { class: 'muted' }, 'Offsets can only be reset while the group is empty. Stop its consumers first.'))
  }
  await refresh()
  container.append(element('h1', {}, name), summary, element('h2', {}, 'Partitions'), partitions,
    element('h2', {}, 'Members'), members, element('h2', {}, 'Reset offsets'), reset)
  return refresh
}

const sumBy = (items, value) => items.reduce((sum, item) => sum + value(item), 0)

const partitionLag = ({ committed, end }) => committed == null || end == null ? 0 : Math.max(end - committed, 0)

/** Returns a sentence for each other condition that keeps the group from consuming messages. */
function lagNotes({ partitions, members }) {
  const deleted = sumBy(partitions, ({ start, committed }) => Math.max(start - (committed ?? start), 0))
  const unstable = sumBy(partitions, ({ end, stable }) => end - stable)
  const unassigned = members.length && partitions.filter(partition => partition.member == null && partitionLag(partition)).length
  return [
    deleted > 0 && ` The group missed ${pluralize(deleted, 'deleted message')}.`,
    unstable > 0 && ` An open transaction hides ${pluralize(unstable, 'message')} from read_committed consumers.`,
    unassigned > 0 && ` No member is assigned to ${pluralize(unassigned, 'lagging partition')}.`,
  ].filter(Boolean)
}

function memberTable({ members, partitions }) {
  if (!members.length) return element('p', {}, 'No active members.')
  const assignment = index => partitions.filter(({ member }) => member === index).map(({ topic, partition }) => `${topic}:${partition}`).join(', ')
  return table([['Client ID', 'name'], ['Host', ''], ['Assigned partitions', ''], ['Member ID', 'mono']],
    members.map((member, index) => [member.client || '–', member.host.replace('/', ''), assignment(index) || 'None', member.id]))
}

const partitionTable = ({ partitions, members }) => table(
  [['Topic', 'name'], ['Partition', 'number'], ['Committed offset', 'number'], ['End offset', 'number'], ['Lag', 'number'], ['Consumer', '']],
  partitions.map(({ topic, partition, committed, end, member }) => [
    link(topic, 'topic', topic), formatNumber(partition), formatNumber(committed), formatNumber(end),
    formatNumber(partitionLag({ committed, end })), members[member]?.client ?? '–',
  ]))

const RESET_TARGETS = [['earliest', 'Earliest'], ['latest', 'Latest'], ['time', 'Timestamp'], ['offset', 'Offset']]

/** Creates the form that resets the offsets of an empty group. `onReset` is called after each reset. */
function resetOffsetsForm({ name, partitions }, onReset) {
  const status = element('p', { role: 'status' })
  const topicOptions = [...new Set(partitions.map(({ topic }) => topic))].map(topic => [topic, topic])
  const partitionOptions = [...new Set(partitions.map(({ partition }) => partition))].sort((a, b) => a - b).map(index => [String(index), String(index)])
  const timestamp = timeField('Timestamp', 'time', toDatetimeLocal(Date.now()))
  const offset = field('Offset', element('input', { name: 'offset', type: 'number', min: 0, value: 0 }))
  const target = dropdown('to', RESET_TARGETS)
  const toggleFields = () => { timestamp.hidden = target.value !== 'time'; offset.hidden = target.value !== 'offset' }
  target.addEventListener('change', toggleFields)
  toggleFields()
  const form = element('form', {},
    field('Topic', dropdown('topic', topicOptions)), field('Partition', dropdown('partition', [['', 'All'], ...partitionOptions])),
    field('Reset to', target), timestamp, offset, element('button', { class: 'primary' }, 'Reset offsets'))
  onSubmit(form, status, async values => {
    const offsetSpecs = { time: { time: Date.parse(values.time) || 0 }, offset: { offset: Number(values.offset) } }
    const partition = values.partition === '' ? null : Number(values.partition)
    const result = await callApi('reset-offsets', { group: name, topic: values.topic, partition, to: offsetSpecs[values.to] ?? values.to })
    status.textContent = `Offsets reset for ${pluralize(result.partitions, 'partition')}.`
    await onReset()
  })
  return element('div', {}, form, status)
}
