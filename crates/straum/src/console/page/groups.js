// Consumer groups: the list, and one with its members, its lag, and other offsets for it.
import { ask, choice, count, counted, element, field, fill, growth, link, onSubmit, rate, table, timeField, timeValue } from './parts.js'

const STATES = { Empty: 'no members', Stable: 'reads', Dead: 'gone' }

/** The state of a group, in words. */
export const state = name => STATES[name] ?? 'shares out partitions'

/** A group whose offsets stand still for so many seconds is stuck: programs commit every five seconds. */
const STUCK_S = 15

/** Why a group is behind, by how its offsets and its lag grow, and whether that is a problem; null if it is not behind. */
export function reason({ name, state, lag, free, read }) {
  const [reads, grows] = [growth('read ' + name, read, STUCK_S), growth('lag ' + name, lag, STUCK_S)]
  if (!lag) return null
  if (state === 'Empty') return { why: 'no program reads for it', isWrong: true }
  if (!free) return { why: 'an open transaction holds back all that it has not read', isWrong: reads != null && reads <= 0 }
  if (reads == null) return { why: 'it has members; this page looks what they do', isWrong: false }
  if (reads <= 0) return { why: 'it has members, but they commit nothing and may be stuck', isWrong: true }
  if (grows > 0 && lag > 10 * reads) return { why: `it reads ${rate(reads)}, and ${rate(reads + grows)} come in`, isWrong: true }
  return { why: `it reads ${rate(reads)}, and catches up`, isWrong: false }
}

export async function showGroups(place) {
  const name = element('input', { type: 'search', placeholder: 'A part of the name', autocomplete: 'off' })
  const list = element('div')
  async function draw() {
    const { groups, count: all, looked } = await ask('groups', { name: name.value })
    const rows = groups.map(group => [link(group.name, 'group', group.name), count(group.lag), state(group.state), reason(group)?.why ?? 'has read all'])
    const rest = all > groups.length ? element('p', { class: 'quiet' }, `${count(looked)} of ${count(all)} groups were looked at; here are those with the largest lag.`) : ''
    const none = element('p', {}, name.value ? 'No group has this in its name.' : 'No group has read anything yet.')
    fill(list, rows.length ? table([['Group', 'name'], ['Messages behind', 'number'], ['State', ''], ['Why', '']], rows) : none, rest)
  }
  name.addEventListener('input', draw)
  await draw()
  const find = element('form', { role: 'search', onsubmit: event => event.preventDefault() }, field('Find a group', name, 'wide'))
  place.append(element('h1', {}, 'Consumer groups'), find, list, await elsewhere())
  return draw
}

/** Says where the groups are that other brokers coordinate. */
async function elsewhere() {
  const { isShared } = await ask('about')
  if (!isShared) return ''
  const { brokers, here } = await ask('cluster')
  const others = brokers.filter(broker => broker.id !== here).map(broker => `${broker.host}:${broker.port}`)
  const words = others.length ? `The brokers at ${others.join(', ')} coordinate further groups: these are in their consoles.` : ''
  return element('p', { class: 'quiet' }, words)
}

export async function showGroup(place, name) {
  const summary = element('p')
  const [members, partitions, move] = [element('div'), element('div'), element('div')]
  let canMove = null
  async function draw() {
    const group = await ask('group', { group: name })
    const lag = group.partitions.reduce((sum, it) => sum + behind(it), 0)
    const free = group.partitions.reduce((sum, it) => sum + behind({ ...it, end: it.stable }), 0)
    const read = group.partitions.reduce((sum, it) => sum + (it.committed ?? 0), 0)
    const why = reason({ name, state: group.state, lag, free, read })?.why
    fill(summary, element('b', {}, lag ? `${counted(lag, 'message')} behind` : 'Has read all'), why ? `: ${why}.` : '.', ...remarks(group))
    fill(members, memberTable(group))
    fill(partitions, partitionTable(group))
    const isEmpty = group.state === 'Empty' && group.partitions.length > 0
    if (isEmpty === canMove) return
    canMove = isEmpty
    move.replaceChildren(isEmpty ? mover(group, draw) : element('p', { class: 'quiet' }, 'They can be moved while the group has no members: stop its programs first.'))
  }
  await draw()
  place.append(element('h1', {}, name), summary, element('h2', {}, 'Partitions'), partitions,
    element('h2', {}, 'Members'), members, element('h2', {}, 'Move its offsets'), move)
  return draw
}

/** The messages that a group has not read, by what it has committed. */
const behind = ({ committed, end }) => committed == null || end == null ? 0 : Math.max(end - committed, 0)

/** What else keeps a group from messages. */
function remarks({ partitions, members }) {
  const gone = partitions.reduce((sum, it) => sum + Math.max(it.start - (it.committed ?? it.start), 0), 0)
  const held = partitions.reduce((sum, it) => sum + it.end - it.stable, 0)
  const idle = members.length && partitions.filter(it => it.member == null && behind(it)).length
  return [
    gone > 0 && ` ${counted(gone, 'message')} were deleted before it read them.`,
    held > 0 && ` ${counted(held, 'message')} are in or behind an open transaction: consumers with read_committed wait for its end.`,
    idle > 0 && ` No member has ${counted(idle, 'partition')} of these.`,
  ].filter(Boolean)
}

function memberTable({ members, partitions }) {
  if (!members.length) return element('p', {}, 'None.')
  const owned = number => partitions.filter(it => it.member === number).map(it => `${it.topic}:${it.partition}`).join(', ')
  return table([['Client', 'name'], ['Address', ''], ['Partitions', ''], ['Id', 'mono']],
    members.map((member, number) => [member.client || '–', member.host.replace('/', ''), owned(number) || 'none', member.id]))
}

const partitionTable = ({ partitions, members }) => table(
  [['Topic', 'name'], ['Partition', 'number'], ['Committed', 'number'], ['End', 'number'], ['Behind', 'number'], ['Member', '']],
  partitions.map(it => [link(it.topic, 'topic', it.topic), count(it.partition), count(it.committed), count(it.end), count(behind(it)), members[it.member]?.client ?? '–']))

const PLACES = [['earliest', 'the beginning'], ['latest', 'the end'], ['time', 'a time'], ['offset', 'an offset']]

/** The form that moves the offsets of an empty group. */
function mover({ name, partitions }, moved) {
  const status = element('p', { role: 'status' })
  const topics = [...new Set(partitions.map(it => it.topic))].map(topic => [topic, topic])
  const numbers = [...new Set(partitions.map(it => it.partition))].sort((a, b) => a - b).map(number => [String(number), String(number)])
  const at = timeField('Time', 'time', timeValue(Date.now()))
  const offset = field('Offset', element('input', { name: 'offset', type: 'number', min: 0, value: 0 }))
  const to = choice('to', PLACES)
  const adapt = () => { at.hidden = to.value !== 'time'; offset.hidden = to.value !== 'offset' }
  to.addEventListener('change', adapt)
  adapt()
  const form = element('form', {}, field('Topic', choice('topic', topics)), field('Partition', choice('partition', [['', 'all'], ...numbers])),
    field('To', to), at, offset, element('button', { class: 'first' }, 'Move'))
  onSubmit(form, status, async given => {
    const places = { time: { time: Date.parse(given.time) || 0 }, offset: { offset: Number(given.offset) } }
    const partition = given.partition === '' ? null : Number(given.partition)
    const done = await ask('move', { group: name, topic: given.topic, partition, to: places[given.to] ?? given.to })
    status.textContent = `Moved in ${counted(done.partitions, 'partition')}.`
    await moved()
  })
  return element('div', {}, form, status)
}
