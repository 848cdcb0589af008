// The cluster page: brokers, the database, the outbox, listeners, open transactions and logged warnings.
import { allows, callApi, session } from './api.js'
import { badge, card, element, emptyState, footnote, muted, notice, pageHeader, table, unknownsNotice, updateContent } from './dom.js'
import { formatAge, formatBytes, formatDuration, formatLatency, formatNumber, formatPartitions, formatTimestamp, toSentence, UNKNOWN } from './format.js'
import { checkHealth, loggedWarnings, storageProblems } from './health.js'

export async function showCluster(container) {
  const sections = element('div')
  container.append(pageHeader('Brokers'), sections)
  const listeners = await callApi('listeners')
  return async () => {
    const { cluster } = await checkHealth()
    const problems = element('div', {}, storageProblems(cluster).map(({ summary, advice }) => notice('bad', element('b', {}, summary), ' ', advice)))
    if (cluster.is_stale) return updateContent(sections, problems, card('Logged warnings', warningTable(cluster.warnings)))
    updateContent(sections,
      problems,
      unknownsNotice(cluster.unknowns),
      card(null, brokerTable(cluster)), footnote('Cluster ID: ', element('code', {}, cluster.id), ` · Cluster version: ${cluster.version}`),
      cluster.database && databaseSection(cluster.database),
      cluster.outbox && outboxSection(cluster.outbox),
      card('Listeners of this broker', listenerTable(listeners)),
      card('Open transactions', transactionTable(cluster)),
      card('Logged warnings', warningTable(loggedWarnings(cluster))))
  }
}

function brokerTable({ brokers, failed_brokers }) {
  const columns = [['Address', 'name'], ['Status'], ['Broker ID', 'number'], ['Rack'], ['Version'], ['Free disk space']]
  const status = ({ error, write_failure, diagnosis }) => {
    if (error) return badge('Not responding', 'bad')
    if (write_failure) return badge('Cannot write', 'bad')
    return diagnosis ? badge('Degraded', 'warning') : badge('Running', 'good')
  }
  const freeSpace = ({ disk, error }) => {
    if (disk) return `${formatBytes(disk.free_bytes)} of ${formatBytes(disk.total_bytes)}`
    return error || !allows(session, 'DESCRIBE') ? UNKNOWN : muted('no data directory')
  }
  const live = brokers.map(broker => [
    [broker.address, broker.is_local && muted(' (this console)')], status(broker), String(broker.id), broker.rack ?? '–', broker.version ?? UNKNOWN, freeSpace(broker),
  ])
  const failed = failed_brokers.map(({ id, address, seconds_ago }) =>
    [address, badge(`Failed ${formatAge(seconds_ago * 1000)} ago`, 'bad'), String(id), '–', '–', '–'])
  return table(columns, [...live, ...failed])
}

function databaseSection({ primary, version, replication, commit_latency_ms, size_bytes, warnings }) {
  const columns = [['Primary', 'name'], ['PostgreSQL'], ['Replication'], ['Commit latency', 'number'], ['Size', 'number']]
  const row = [primary, version, replication, formatLatency(commit_latency_ms / 1000), formatBytes(size_bytes)]
  return element('div', {}, card('Database', table(columns, [row])), warnings.map(warning => notice('warning', toSentence(warning))))
}

function outboxSection({ database, problem, contents }) {
  const columns = [['Database', 'name'], ['Backlog', 'number'], ['Oldest row', 'number'], ['Failed rows', 'number'], ['Last relayed']]
  const { backlog_rows, oldest_row_seconds, failed_rows, last_claim, failures = [] } = contents ?? {}
  const absent = contents ? '–' : UNKNOWN
  const row = [
    database, formatNumber(backlog_rows), oldest_row_seconds == null ? absent : formatAge(oldest_row_seconds * 1000), formatNumber(failed_rows),
    last_claim ? `${formatAge(last_claim.seconds_ago * 1000)} ago, by broker ${last_claim.broker_id}` : absent,
  ]
  const failureColumns = [['Topic', 'name'], ['Rows', 'number'], ['Reason', 'wide']]
  return element('div', {},
    card('Outbox', table(columns, [row])),
    problem && notice('bad', toSentence(problem)),
    failures.length > 0 && card('Failed rows of the outbox', table(failureColumns, failures.map(({ topic, rows, reason }) => [topic, formatNumber(rows), toSentence(reason)]))))
}

const listenerTable = listeners => table([['Listen address', 'name'], ['Protocol'], ['Advertised address']],
  listeners.map(({ addresses, protocol, advertised, error }) => [
    addresses.join(', '), protocol, [advertised ?? muted('the address that the client connected to'), ' ', error && badge(`Unreachable: ${error}`, 'bad')],
  ]))

function transactionTable({ transactions, transaction_count, now_ms, unknowns }) {
  if (!transactions.length) return emptyState(unknowns.length ? 'None on the brokers that respond' : 'No open transactions')
  const columns = [['Transactional ID', 'name'], ['Age'], ['Timeout'], ['Partitions (first 20)'], ['Producer ID', 'number']]
  const rows = transactions.map(({ transactional_id, start_time_ms, timeout_ms, partitions, producer_id }) =>
    [transactional_id, formatAge(now_ms - start_time_ms), formatDuration(timeout_ms), formatPartitions(partitions), producer_id])
  return [table(columns, rows), transaction_count > rows.length && footnote(`Showing the oldest of ${formatNumber(transaction_count)}.`)]
}

function warningTable(warnings) {
  if (!allows(session, 'DESCRIBE')) return emptyState('Not authorized', 'Warnings need the Describe permission on the cluster.')
  if (!warnings.length) return emptyState('No warnings')
  return table([['Last time', 'time'], ['Broker', 'number'], ['Count', 'number'], ['Message', 'mono wide']], warnings.map(({ time_ms, broker, count, message }) =>
    [formatTimestamp(time_ms).slice(0, 19), String(broker ?? '–'), formatNumber(count), message]))
}
