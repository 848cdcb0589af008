// The consumer group list, and the diagnosis of a group's lag.
import { callApi, isRestricted } from './api.js'
import { badge, card, element, emptyState, filterBox, footnote, link, pageHeader, requestRefresh, table, unknownsNotice, updateContent } from './dom.js'
import { formatAge, formatNumber, formatPartitions, pluralize, toSentence } from './format.js'

export const lagNote = () => 'Lag is counted in offsets, which include transaction markers and compacted records. ' +
  'In a partition without a committed offset, the whole log counts.' +
  (isRestricted() ? ' Offsets in topics that you may not describe are left out, except in charts.' : '')

/** A group is falling behind once its lag has grown in every poll for this long. */
const GROWTH_MS = 60e3

/** The minimum time between the lags that are compared. Consumers auto-commit every 5 seconds by default. */
const GROWTH_STEP_MS = 10e3

/** For each group: its last lag, when that was seen, and since when it has only grown. */
const trends = new Map()

function isFallingBehind({ id, lag }, scope) {
  const [key, now] = [`${scope}/${id}`, performance.now()]
  const last = trends.get(key)
  if (last && now - last.at < GROWTH_STEP_MS) return last.at - last.since >= GROWTH_MS
  const trend = { lag, at: now, since: last && lag > last.lag ? last.since : now }
  trends.set(key, trend)
  return now - trend.since >= GROWTH_MS
}

/**
 * Returns a group's status: a label, its tone and an explanation. If the status is a problem, `predicate` completes
 * "The group …". `topic` is set if the figures cover only that topic.
 */
export function diagnose(group, topic = '') {
  const { lag, blockage, member_count, partition_count, uncommitted_count, unassigned_count, ahead_count, is_unchecked, share } = group
  const status = (label, tone, explanation, predicate, advice) => ({ label, tone, explanation, predicate, advice })
  const [withLag, isGrowing] = [`a lag of ${formatNumber(lag)}`, isFallingBehind(group, topic)]
  if (share?.dead_letter_problem) {
    const explanation = `${toSentence(share.dead_letter_problem)} Until that is fixed, messages that are rejected or reach the delivery limit stay in flight.`
    return status('Dead letters blocked', 'bad', explanation, 'cannot write to its dead-letter topic')
  }
  if (share?.full_count) {
    const explanation = `In ${pluralize(share.full_count, 'partition')}, no new messages are delivered until some in flight are finished.`
    return status('At the limit', 'warning', explanation, 'has reached its limit of messages in flight', ' The limit is share.partition.max.record.locks.')
  }
  if (share?.endangered_count) {
    const explanation = `The last delivery of ${pluralize(share.endangered_count, 'message')} is under way. The group has no dead-letter topic, so a message that fails again is skipped.`
    return status('Last attempt', 'warning', explanation, 'is about to skip messages', ' Set errors.deadletterqueue.topic.name to keep such messages.')
  }
  if (blockage?.cause === 'stuck') {
    const where = formatPartitions(blockage.partitions.slice(0, 10)) + (blockage.partitions.length > 10 ? ', …' : '')
    const explanation = `It has committed nothing for at least ${formatAge(blockage.duration_ms)} in ${pluralize(blockage.partitions.length, 'partition')} with messages to read (${where}).` +
      (uncommitted_count ? ' An idle consumer that started at the latest offset looks the same until it commits.' : ' A consumer that commits less often looks the same.')
    const advice = ' To move past a message, stop the consumers and reset the offsets.'
    return status('Stuck', 'bad', explanation, lag == null ? 'is stuck' : `is stuck with ${withLag}`, advice)
  }
  if (share?.delayed_count && member_count) {
    const explanation = `${pluralize(share.delayed_count, 'failed message')} will be delivered again after a backoff.`
    return status('Retrying', 'warning', explanation, 'has failed messages that wait for a retry', ' A partition with 100,000 of them delivers no new messages.')
  }
  if (lag == null) return status('Unknown', 'warning', 'The lag of some partitions is unknown.')
  const visible = isRestricted() ? ' in the topics that you may describe' : ''
  if (!partition_count && share) return status('No offsets', 'neutral', `The group has not fetched yet${visible}.`)
  if (!partition_count) return status('No offsets', 'neutral', `The group has no assigned partitions and no committed offsets${visible}.`)
  if (ahead_count) {
    const explanation = `In ${pluralize(ahead_count, 'partition')}, its consumers will skip messages or start from their auto.offset.reset.`
    return status('Past the end', 'warning', explanation, 'has committed an offset past the end of the log')
  }
  if (!lag) return status('Up to date', 'good', `The group has ${share ? 'finished every message' : 'committed the end of every partition'}${visible}.`)
  if (!member_count && uncommitted_count) {
    const explanation = `Its consumers left without ever committing in ${pluralize(uncommitted_count, 'partition')}. One that hangs is removed after its max.poll.interval.ms.`
    return status('No consumers', 'warning', explanation, `has ${withLag} and no consumers`)
  }
  if (!member_count) return status('No consumers', 'warning', 'Start a consumer, or delete the group if it is no longer needed.', `has ${withLag} and no consumers`)
  if (blockage?.cause === 'open_transaction') {
    return status('Blocked', 'warning', 'The remaining messages are hidden from read_committed consumers.', 'waits for an open transaction')
  }
  if (isGrowing) return status('Falling behind', 'warning', 'Its lag has grown steadily for a minute.', `is falling behind, with ${withLag}`)
  if (share) return status('Active', 'good', 'The group has members.')
  if (uncommitted_count) {
    const explanation = `It has never committed an offset in ${pluralize(uncommitted_count, 'partition')} with messages, so it is either starting or stuck.`
    return status('No commit yet', 'warning', explanation, `has ${withLag}`)
  }
  if (unassigned_count) return status('Unassigned', 'warning', `No member is assigned to ${pluralize(unassigned_count, 'partition')} with lag.`)
  if (is_unchecked) return status('Not checked yet', 'neutral', 'The group has members, and has not been watched for long enough to tell whether it is stuck.')
  if (blockage?.cause === 'markers') return status('Active', 'good', 'Where the group has stopped, only transaction markers remain.')
  return status('Active', 'good', 'The group has members, and has not been seen to stall.')
}

/** Formats a group's lag. Without partitions it has none, not even zero. */
export const formatLag = ({ lag, partition_count }) => partition_count ? formatNumber(lag) : '–'

export function groupTable(groups, topic) {
  const columns = [['Group', 'name'], ['Status'], ['State'], ['Members', 'number'], ['Partitions', 'number'], ['Lag', 'number']]
  return table(columns, groups.map(group => {
    const { label, tone } = diagnose(group, topic)
    return [[link(group.id, 'group', group.id), ' ', group.share && badge('Share')], badge(label, tone), group.state, formatNumber(group.member_count), formatNumber(group.partition_count), formatLag(group)]
  }))
}

/** Renders a response of the `groups` endpoint. `ifNone` is shown if there are known to be no groups. */
export function groupList({ groups, count, unknowns }, ifNone, topic) {
  const placeholder = count == null ? emptyState('No groups could be listed') : ifNone
  return [
    unknownsNotice(unknowns),
    card(null, groups.length ? groupTable(groups, topic) : placeholder),
    count > groups.length && footnote(`Showing the ${groups.length} of ${formatNumber(count)} groups that need attention most.`),
    groups.length > 0 && footnote(lagNote()),
  ]
}

export function showGroups(container) {
  const [filter, list] = [filterBox('Filter consumer groups', requestRefresh), element('div')]
  container.append(pageHeader('Consumer groups'), filter, list)
  return async () => {
    const name = filter.value
    const response = await callApi('groups', { name })
    const ifNone = name ? emptyState('No consumer groups match the filter') : emptyState('No consumer groups yet', 'A group appears when its first consumer joins.')
    if (name === filter.value) updateContent(list, groupList(response, ifNone))
  }
}
