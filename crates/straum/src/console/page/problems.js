// What is wrong, in plain words, each with what to do about it.
import { address, ask, bytes, counted, duration, element, growth, sentence } from './parts.js'
import { STALE } from './cluster.js'
import { reason } from './groups.js'

/** So many problems of one kind are named. */
const MAX_NAMED = 3

/** The age from which on an open transaction is a problem, in milliseconds. */
const LONG_MS = 60e3

let listeners = null

/** The problems that there are now, as an element. */
export async function problems() {
  listeners ??= await ask('listeners')
  const cluster = await ask('cluster')
  if (cluster.isStale) return list([[STALE, 'Check the bucket, its credentials and the network.', 'cluster'], ...warnings(cluster.warnings)])
  const { groups } = await ask('groups')
  const all = [
    ...disk(cluster.disk), ...listeners.flatMap(unreachable), ...few(behind(groups), 'group', 'groups'),
    ...few(cluster.transactions.filter(it => Date.now() - it.since > LONG_MS).map(open), 'transaction', 'cluster'), ...warnings(cluster.warnings),
  ]
  return all.length ? list(all) : element('p', { class: 'fine' }, 'Nothing is wrong.')
}

function list(all) {
  return element('ul', {}, all.map(([what, advice, ...path]) =>
    element('li', {}, element('details', {}, element('summary', {}, what), advice, ' ', element('a', { href: address(...path) }, 'Look')))))
}

/** The first problems of a kind, and how many more there are. */
const few = (all, word, page) => all.length <= MAX_NAMED ? all
  : [...all.slice(0, MAX_NAMED), [`The same with ${counted(all.length - MAX_NAMED, `more ${word}`)}.`, '', page]]

function disk(disk) {
  if (!disk) return []
  const perSecond = growth('free', disk.free)
  const hours = perSecond < 0 ? disk.free / -perSecond / 3600 : Infinity
  if (disk.free > disk.all / 10 && disk.free > 2e9) return []
  const soon = hours < 72 ? ` As things go, that is enough for ${duration(hours * 3600e3)}.` : ''
  return [[`The disk fills up: ${bytes(disk.free)} are left.${soon}`,
    'When 140 MB are left, nothing more can be written. Give topics a shorter retention, delete some, or enlarge the disk.', 'topics']]
}

function unreachable({ listens, told, failure, open, toldIsLocal }) {
  if (failure) {
    return [[`Clients cannot reach the broker: those that come to ${listens[0]} are told to go on to ${told}, where nobody answers (${failure}).`,
      'Start the broker with --advertise and an address that they reach.', 'cluster']]
  }
  if (!open || !toldIsLocal) return []
  return [[`Only clients on the broker's own machine can use ${listens[0]}: all are told to go on to ${told}.`,
    'For others, start the broker with --advertise and an address that they reach.', 'cluster']]
}

const behind = groups => groups.map(group => [group, reason(group)]).filter(([, reason]) => reason?.isWrong).map(([group, { why }]) =>
  [`The group ${group.name} is ${counted(group.lag, 'message')} behind.`, sentence(why), 'group', group.name])

const open = ({ id, since }) => [`The transaction of ${id} is open for ${duration(Date.now() - since)}.`,
  'Until it ends, consumers with read_committed get nothing behind it.', 'cluster']

function warnings(warnings) {
  const recent = warnings.filter(it => Date.now() - it.time < 600e3)
  if (!recent.length) return []
  return [[`${counted(recent.length, 'warning')} in ten minutes.`, `The newest: ${recent[0].words}`, 'cluster']]
}
