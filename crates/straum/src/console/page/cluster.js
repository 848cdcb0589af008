// The cluster page: brokers, listeners, open transactions, users, ACLs and logged warnings.
import { callApi, element, formatBytes, formatDuration, formatNumber, formatTimestamp, table, toSentence, updateContent } from './common.js'

export const STALE_MESSAGE = 'This broker cannot reach its storage and is not serving clients.'

export async function showCluster(container) {
  const sections = element('div')
  container.append(element('h1', {}, 'Cluster'), sections)
  const listeners = await callApi('listeners')
  async function refresh() {
    const cluster = await callApi('cluster')
    if (cluster.isStale) return updateContent(sections, paragraph(STALE_MESSAGE), ...section('Warnings', warningTable(cluster)))
    updateContent(sections, ...[
      section('Brokers', brokerTable(cluster)), section('Listeners', listenerTable(listeners)),
      section('Open transactions', transactionTable(cluster)), section('Users', userList(cluster)), section('ACLs', aclTable(cluster)),
      section('Warnings', warningTable(cluster)),
    ].flat())
  }
  await refresh()
  return refresh
}

const section = (title, content) => [element('h2', {}, title), content]
const paragraph = text => element('p', {}, text)

function brokerTable({ brokers, localBrokerId, disk }) {
  const freeSpace = id => id === localBrokerId && disk ? `${formatBytes(disk.freeBytes)} of ${formatBytes(disk.totalBytes)}` : '–'
  const rows = brokers.map(({ host, port, id, rack }) => [`${host}:${port}`, formatNumber(id), rack ?? '–', freeSpace(id)])
  return table([['Address', 'name'], ['Broker ID', 'number'], ['Rack', ''], ['Free disk space', '']], rows)
}

const listenerTable = listeners => table([['Listen address', 'name'], ['Protocol', ''], ['Advertised address', ''], ['', '']],
  listeners.map(({ addresses, protocol, advertised, error }) =>
    [addresses.join(', '), protocol, advertised ?? 'The address the client connected to', error ? `Unreachable: ${error}` : '']))

function transactionTable({ transactions }) {
  if (!transactions.length) return paragraph('No open transactions.')
  const partitionList = topics => topics.map(([name, partitions]) => `${name}:${partitions.join(',')}`).join(' ')
  return table([['Transactional ID', 'name'], ['Age', ''], ['Timeout', ''], ['Partitions', ''], ['Producer ID', 'number']],
    transactions.map(({ id, startTime, timeout, topics, producer }) =>
      [id, formatDuration(Date.now() - startTime), formatDuration(timeout), partitionList(topics), String(producer)]))
}

function userList({ users }) {
  if (!users) return paragraph('You are not authorized to view users.')
  return paragraph(users.length ? users.join(', ') : 'No users with SCRAM credentials.')
}

function aclTable({ acls }) {
  if (!Array.isArray(acls)) return paragraph(acls ? toSentence(acls) : 'You are not authorized to view ACLs.')
  if (!acls.length) return paragraph('No ACLs. Only super users have access.')
  return table([['Principal', 'name'], ['Permission', ''], ['Operation', ''], ['Resource', ''], ['Host', '']], acls.map(acl => [
    acl.principal, acl.isAllow ? 'Allow' : 'Deny', acl.operation,
    `${acl.resourceType} ${acl.resourceName}${acl.isPrefixed ? ' (prefixed)' : ''}`, acl.host,
  ]))
}

function warningTable({ warnings }) {
  if (!warnings.length) return paragraph('No warnings since the broker started.')
  return table([['Time', 'time'], ['Message', 'name']], warnings.map(warning =>
    [formatTimestamp(warning.time), warning.count > 1 ? `${warning.message} (${formatNumber(warning.count)} times)` : warning.message]))
}
