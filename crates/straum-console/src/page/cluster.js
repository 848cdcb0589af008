// The cluster page: brokers, listeners, open transactions and logged warnings.
import { allows, callApi, session } from './api.js'
import { badge, card, element, emptyState, footnote, muted, notice, pageHeader, table, unknownsNotice, updateContent } from './dom.js'
import { formatAge, formatBytes, formatDuration, formatNumber, formatPartitions, formatTimestamp, UNKNOWN } from './format.js'
import { checkHealth, loggedWarnings, STALE_MESSAGE } from './health.js'

export async function showCluster(container) {
  const sections = element('div')
  container.append(pageHeader('Brokers'), sections)
  const listeners = await callApi('listeners')
  return async () => {
    const { cluster } = await checkHealth()
    if (cluster.is_stale) return updateContent(sections, notice('bad', STALE_MESSAGE), card('Logged warnings', warningTable(cluster.warnings)))
    updateContent(sections,
      unknownsNotice(cluster.unknowns),
      card(null, brokerTable(cluster.brokers)), footnote('Cluster ID: ', element('code', {}, cluster.id)),
      card('Listeners of this broker', listenerTable(listeners)),
      card('Open transactions', transactionTable(cluster)),
      card('Logged warnings', warningTable(loggedWarnings(cluster))))
  }
}

function brokerTable(brokers) {
  const columns = [['Address', 'name'], ['Status'], ['Broker ID', 'number'], ['Rack'], ['Version'], ['Free disk space']]
  const status = ({ error, write_failure }) => error ? badge('Not responding', 'bad') : write_failure ? badge('Cannot write', 'bad') : badge('Running', 'good')
  const freeSpace = ({ disk, error }) => {
    if (disk) return `${formatBytes(disk.free_bytes)} of ${formatBytes(disk.total_bytes)}`
    return error || !allows(session, 'DESCRIBE') ? UNKNOWN : muted('no data directory')
  }
  return table(columns, brokers.map(broker => [
    [broker.address, broker.is_local && muted(' (this console)')], status(broker), String(broker.id), broker.rack ?? '–', broker.version ?? UNKNOWN, freeSpace(broker),
  ]))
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
