// The warning banner: health checks of the cluster, each with a suggested action.
import { callApi, element, formatBytes, formatDuration, link, pluralize, sampleRate, toSentence } from './common.js'
import { STALE_MESSAGE } from './cluster.js'
import { diagnoseLag } from './groups.js'

/** The maximum number of warnings of one kind that are listed individually. */
const MAX_WARNINGS_PER_KIND = 3

/** The age at which an open transaction triggers a warning, in milliseconds. */
const LONG_TRANSACTION_MS = 60e3

let listeners = null

/** Runs the health checks and returns the banner's content. */
export async function warningBanner() {
  listeners ??= await callApi('listeners')
  const cluster = await callApi('cluster')
  if (cluster.isStale) return warningList([[STALE_MESSAGE, 'Check the database or the bucket, the credentials and the network.', 'cluster'], ...logWarnings(cluster.warnings)])
  const { groups } = await callApi('groups')
  const longTransactions = cluster.transactions.filter(({ startTime }) => Date.now() - startTime > LONG_TRANSACTION_MS)
  const warnings = [
    ...writeWarnings(cluster), ...diskWarnings(cluster.disk), ...listeners.flatMap(listenerWarnings), ...limit(lagWarnings(groups), 'lagging consumer group', 'groups'),
    ...limit(longTransactions.map(transactionWarning), 'long-running transaction', 'cluster'), ...logWarnings(cluster.warnings),
  ]
  return warnings.length ? warningList(warnings) : element('p', { class: 'healthy' }, 'No warnings.')
}

/** Renders warnings. Each is `[summary, advice, ...route]`. */
function warningList(warnings) {
  return element('ul', {}, warnings.map(([summary, advice, ...route]) =>
    element('li', {}, element('details', {}, element('summary', {}, summary), advice, ' ', link('View details', ...route)))))
}

/** Keeps the first few warnings of one kind and replaces the rest with a count. */
const limit = (warnings, noun, page) => warnings.length <= MAX_WARNINGS_PER_KIND ? warnings
  : [...warnings.slice(0, MAX_WARNINGS_PER_KIND), [`${pluralize(warnings.length - MAX_WARNINGS_PER_KIND, `more ${noun}`)}.`, '', page]]

function writeWarnings({ writeFailure, disk }) {
  if (!writeFailure) return []
  const advice = disk ? 'Reduce topic retention, delete topics or enlarge the disk.' : "Check the storage's capacity and the broker's permissions."
  return [[`This broker cannot write: ${writeFailure}.`, advice, disk ? 'topics' : 'cluster']]
}

function diskWarnings(disk) {
  if (!disk) return []
  const bytesPerSecond = sampleRate('free', disk.freeBytes)
  const hoursLeft = bytesPerSecond < 0 ? disk.freeBytes / -bytesPerSecond / 3600 : Infinity
  if (disk.freeBytes > disk.totalBytes / 10 && disk.freeBytes > 2e9) return []
  const forecast = hoursLeft < 72 ? ` At the current rate, the disk will be full in ${formatDuration(hoursLeft * 3600e3)}.` : ''
  return [[`Low disk space: ${formatBytes(disk.freeBytes)} free.${forecast}`,
    'Writes fail below 70 MB of free space. Reduce topic retention, delete topics or enlarge the disk.', 'topics']]
}

function listenerWarnings({ addresses, advertised, error, acceptsRemote, advertisedIsLocal }) {
  if (error) {
    return [[`Listener ${addresses[0]} advertises ${advertised}, which is unreachable from the broker (${error}).`,
      'Set --advertise to an address that clients can reach.', 'cluster']]
  }
  if (!acceptsRemote || !advertisedIsLocal) return []
  return [[`Listener ${addresses[0]} advertises the loopback address ${advertised}, so remote clients cannot use it.`,
    'Set --advertise to an address that remote clients can reach.', 'cluster']]
}

const lagWarnings = groups => groups.map(group => [group, diagnoseLag(group)]).filter(([, diagnosis]) => diagnosis?.isWarning).map(([group, { cause }]) =>
  [`Consumer group ${group.name} has a lag of ${pluralize(group.lag, 'message')}.`, toSentence(cause), 'group', group.name])

const transactionWarning = ({ id, startTime }) => [`Transaction ${id} has been open for ${formatDuration(Date.now() - startTime)}.`,
  'Until it ends, read_committed consumers cannot read past its first offset.', 'cluster']

function logWarnings(warnings) {
  const recent = warnings.filter(warning => Date.now() - warning.time < 600e3)
  if (!recent.length) return []
  return [[`${pluralize(recent.length, 'warning')} logged in the last 10 minutes.`, `Most recent: ${recent[0].message}`, 'cluster']]
}
