// The page of one consumer group or share group: its lag, partitions and members, offset resets, and deletion.
import { allows, callApi } from './api.js'
import { chartPanel, CHARTS } from './charts.js'
import { confirmDestruction, openDialog, optionalNumber } from './dialogs.js'
import {
  action, badge, card, dropdown, element, emptyState, field, footnote, input, link, muted, notice, pageHeader, routeUrl, showWhen, stats, table,
  timeField, unknownsNotice, updateContent,
} from './dom.js'
import { formatNumber, formatPartitions, formatTimestamp, pluralize, sumBy, toDatetimeLocal } from './format.js'
import { diagnose, formatLag, lagNote } from './groups.js'

export function showGroup(container, id) {
  const [summary, details] = [element('div'), element('div')]
  const chart = chartPanel({ group: id }, [CHARTS.lag])
  let group = null
  chart.element.hidden = true
  summary.append(pageHeader(id, [], link('Consumer groups', 'groups')))
  container.append(summary, chart.element, details)
  return async () => {
    [group] = await Promise.all([callApi('group', { group: id }), chart.refresh()])
    chart.element.hidden = false
    const { label, tone, explanation, advice } = diagnose(group)
    const hasMembers = group.member_count > 0 && 'Stop the consumers of this group first.'
    updateContent(summary,
      pageHeader(id, [
        action('Reset offsets', () => openResetDialog(group), hasMembers || !allows(group, 'READ') && 'This needs the Read permission on the group.'),
        action('Delete group', () => confirmDeletion(group), hasMembers || !allows(group, 'DELETE') && 'This needs the Delete permission on the group.', 'danger'),
      ], link('Consumer groups', 'groups')),
      unknownsNotice(group.unknowns),
      notice(tone, element('b', {}, `${label}. `), explanation, missedNote(group), advice),
      stats([
        ['Lag', formatLag(group)], group.share && ['In flight', formatNumber(group.share.in_flight)],
        group.share?.delayed_count > 0 && ['In backoff', formatNumber(group.share.delayed_count)], ['State', group.state], ['Members', formatNumber(group.member_count)],
        ['Protocol', group.type], ['Coordinator', String(group.coordinator)],
      ]))
    updateContent(details, card('Partitions', partitionTable(group)), footnote(lagNote()), group.share && inFlightCard(group), card('Members', memberTable(group)))
  }
}

function missedNote({ partitions }) {
  const missed = sumBy(partitions, ({ log_start_offset: start, committed_offset: committed }) => Math.max((start ?? 0) - (committed ?? Infinity), 0))
  return missed > 0 && ` Before the group read them, ${pluralize(missed, 'offset')} ${missed === 1 ? 'was' : 'were'} deleted.`
}

const offsetLabel = share => share ? 'Start offset' : 'Committed offset'

function partitionTable({ partitions, members, blockage, share }) {
  if (!partitions.length) return emptyState('No partitions', 'Resetting offsets gives the group a position in a topic.')
  const columns = [['Topic', 'name'], ['Partition', 'number'], [offsetLabel(share), 'number'], ['End offset', 'number'], ['Lag', 'number'], ['Consumer'], ['', 'controls']]
  const clients = new Map(members.map(member => [member.member_id, member.client_id || member.host]))
  const stuck = new Set(blockage?.partitions?.map(({ topic, partition }) => `${topic}/${partition}`))
  return table(columns, partitions.map(({ topic, partition, committed_offset, log_start_offset, log_end_offset, lag, member_id }) => {
    const query = new URLSearchParams({ from: 'offset', offset: Math.max(committed_offset ?? 0, log_start_offset), partition })
    return [
      link(topic, 'topic', topic), String(partition), committed_offset == null ? muted('none') : formatNumber(committed_offset),
      formatNumber(log_end_offset), formatNumber(lag), [clients.get(member_id) ?? (share && members.length ? muted('any') : '–'), ' ', stuck.has(`${topic}/${partition}`) && badge('Stuck', 'bad')],
      lag > 0 && element('a', { href: `${routeUrl('topic', topic)}?${query}` }, 'Next message'),
    ]
  }))
}

const RECORD_STATES = { acquired: 'Held', available: 'Waiting for redelivery', archiving: 'Waiting for its dead letter' }

function inFlightCard({ in_flight_ranges: ranges, members, share }) {
  if (!ranges.length) return card('In flight', emptyState('No messages in flight'))
  const columns = [['Topic', 'name'], ['Partition', 'number'], ['Offsets', 'number'], ['State'], ['Deliveries', 'number'], ['Held by']]
  const clients = new Map(members.map(member => [member.member_id, member.client_id || member.host]))
  const rows = ranges.map(({ topic, partition, first_offset: first, last_offset: last, state, delivery_count, member_id, retry_at_ms }) => {
    const query = new URLSearchParams({ from: 'offset', offset: first, partition })
    const offsets = element('a', { href: `${routeUrl('topic', topic)}?${query}` }, formatNumber(first), last > first && `–${formatNumber(last)}`)
    const holder = member_id == null ? '–' : [clients.get(member_id), ' ', muted(member_id)]
    const description = state === 'delayed' ? `In backoff until ${formatTimestamp(retry_at_ms)}` : RECORD_STATES[state]
    return [link(topic, 'topic', topic), String(partition), offsets, description, String(delivery_count), holder]
  })
  return [card('In flight', table(columns, rows)), share.has_more_ranges && footnote('Showing only the first ranges.')]
}

function memberTable({ members }) {
  if (!members.length) return emptyState('No active members')
  return table([['Client ID', 'name'], ['Host'], ['Assigned partitions'], ['Member ID', 'mono']], members.map(member => [
    [member.client_id || '–', member.instance_id && muted(` (${member.instance_id})`)], member.host, formatPartitions(member.assignment) || muted('none'), member.member_id,
  ]))
}

const confirmDeletion = ({ id, share }) => confirmDestruction({
  title: `Delete group ${id}?`,
  consequence: share
    ? 'It forgets which messages were acknowledged. Consumers that use this group ID again start from its share.auto.offset.reset.'
    : 'Its committed offsets are deleted. Consumers that use this group ID again start from their auto.offset.reset.',
  submitLabel: 'Delete group',
  submit: async () => {
    await callApi('delete-group', { group: id })
    location.hash = routeUrl('groups')
    return `Deleted group ${id}.`
  },
})

const RESET_TARGETS = [['skip', 'Skip one message'], ['earliest', 'Earliest'], ['latest', 'Latest'], ['time', 'Timestamp'], ['offset', 'Offset']]

/** Asks for the new position. Any topic may be named, because a stuck consumer may never have committed. */
function openResetDialog({ id, partitions, share }) {
  const topics = [...new Set(partitions.map(({ topic }) => topic))]
  const target = dropdown('to', RESET_TARGETS, 'earliest')
  openDialog({
    title: `Reset offsets of ${id}`,
    content: [
      field('Topic', input('topic', { required: true, list: 'group-topics', value: topics.length === 1 ? topics[0] : null })),
      element('datalist', { id: 'group-topics' }, topics.map(value => element('option', { value }))),
      field('Partition', input('partition', { type: 'number', min: 0, placeholder: 'All' })),
      field('Reset to', target),
      showWhen(target, ['time'], timeField('Timestamp', 'time', toDatetimeLocal(Date.now()))),
      showWhen(target, ['offset'], field('Offset', input('offset', { type: 'number', min: 0, required: true }))),
    ],
    submitLabel: 'Review',
    submit: async ({ topic, partition, to, time, offset }) => {
      if (to === 'skip' && !partition) throw new Error('Enter the partition in which to skip a message.')
      if (to === 'time' && !time) throw new Error('The timestamp is incomplete.')
      const positions = { skip: null, earliest: to, latest: to, time: { time: Date.parse(time) }, offset: { offset: Number(offset) } }
      const plan = () => callApi('plan-reset', { group: id, topic, partition: optionalNumber(partition), to: positions[to] })
      confirmReset({ id, share }, topic, await plan(), plan)
    },
  })
}

/** Returns what must be the same at the confirmation of a plan as at its review. */
const premises = changes => JSON.stringify(changes.map(({ topic_id, from }) => [topic_id, from]))

function confirmReset({ id, share }, topic, changes, plan) {
  const columns = [['Partition', 'number'], [offsetLabel(share), 'number'], ['New offset', 'number'], ['New lag', 'number']]
  const rows = changes.map(({ partition, from, to, lag }) => [String(partition), from == null ? muted('none') : formatNumber(from), formatNumber(to), formatNumber(lag)])
  openDialog({
    title: `Reset offsets of ${id} in ${topic}?`,
    content: [element('p', {}, share ? 'The group will deliver all messages from the new offset on, even those that were acknowledged. Dead letters that are still waiting are dropped.' : 'The group will skip or repeat the messages in between.'), element('div', { class: 'card scroll' }, table(columns, rows))],
    submitLabel: 'Reset offsets',
    isDestructive: true,
    submit: async () => {
      if (premises(await plan()) !== premises(changes)) throw new Error("The topic or the group's offsets have changed since this review. Cancel, and start again.")
      await callApi('reset-offsets', { group: id, topic, offsets: changes.map(({ partition, to }) => [partition, to]) })
      return `Reset the offsets of ${pluralize(changes.length, 'partition')}.`
    },
  })
}
