// Brokers, listeners, open transactions, users, rules, and what the log warned of.
import { ask, bytes, count, duration, element, fill, sentence, table, time } from './parts.js'

export const STALE = 'This broker cannot reach its object storage, and serves no clients.'

export async function showCluster(place) {
  const parts = element('div')
  place.append(element('h1', {}, 'Cluster'), parts)
  const listeners = await ask('listeners')
  async function draw() {
    const cluster = await ask('cluster')
    if (cluster.isStale) return fill(parts, words(STALE), ...part('Warnings in the log', warnings(cluster)))
    fill(parts, ...[
      part('Brokers', brokers(cluster)), part('Where clients connect', listenerTable(listeners)),
      part('Open transactions', transactions(cluster)), part('Users', users(cluster)), part('Rights', rules(cluster)),
      part('Warnings in the log', warnings(cluster)),
    ].flat())
  }
  await draw()
  return draw
}

const part = (title, content) => [element('h2', {}, title), content]
const words = text => element('p', {}, text)

function brokers({ brokers, here, disk }) {
  const rows = brokers.map(it => [`${it.host}:${it.port}`, count(it.id), it.rack ?? '–', it.id === here && disk ? `${bytes(disk.free)} of ${bytes(disk.all)}` : '–'])
  return table([['Address', 'name'], ['Id', 'number'], ['Rack', ''], ['Free on its disk', '']], rows)
}

const listenerTable = listeners => table([['Listens at', 'name'], ['Protocol', ''], ['Clients are then told', ''], ['', '']],
  listeners.map(it => [it.listens.join(', '), it.protocol, it.told ?? 'the address where they came', it.failure ? `nobody answers there: ${it.failure}` : '']))

function transactions({ transactions }) {
  if (!transactions.length) return words('None.')
  const topics = it => it.topics.map(([name, partitions]) => `${name}:${partitions.join(',')}`).join(' ')
  return table([['Transactional id', 'name'], ['Open for', ''], ['Aborted after', ''], ['Partitions', ''], ['Producer', 'number']],
    transactions.map(it => [it.id, duration(Date.now() - it.since), duration(it.timeout), topics(it), String(it.producer)]))
}

function users({ users }) {
  if (!users) return words('You may not see them.')
  return words(users.length ? users.join(', ') : 'None has a password here.')
}

function rules({ rules }) {
  if (!Array.isArray(rules)) return words(rules ? sentence(rules) : 'You may not see them.')
  if (!rules.length) return words('There is no rule: only super users may do something.')
  return table([['User', 'name'], ['May', ''], ['What', ''], ['From', '']], rules.map(it => [
    it.user, (it.allows ? '' : 'not ') + it.operation.toLowerCase(), `${it.resource.toLowerCase()} ${it.name}${it.begins ? '…' : ''}`, it.host === '*' ? 'anywhere' : it.host]))
}

function warnings({ warnings }) {
  if (!warnings.length) return words('None since the broker was started.')
  return table([['Time', 'time'], ['', 'name']], warnings.map(it => [time(it.time), it.times > 1 ? `${it.words} (${count(it.times)} times)` : it.words]))
}
