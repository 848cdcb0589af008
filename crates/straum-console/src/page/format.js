// Formats numbers, sizes, durations and times. A null value is unknown, and never shown as zero.

export const UNKNOWN = 'unknown'

export const formatNumber = number => number == null ? UNKNOWN : Math.round(number).toLocaleString('en')

/** Formats a count with its noun: "1 message", "2 messages". */
export const pluralize = (count, noun) => `${formatNumber(count)} ${noun}${count === 1 ? '' : 's'}`

/** Formats a number with at most three significant digits: "0.1", "250", "1.25K". */
export const formatCompact = number => number.toLocaleString('en', { notation: 'compact', maximumSignificantDigits: 3 })

export function formatBytes(bytes) {
  if (bytes == null) return UNKNOWN
  const units = ['B', 'KB', 'MB', 'GB', 'TB']
  const unit = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), units.length - 1)
  return `${Number((bytes / 1000 ** unit).toPrecision(3))} ${units[unit]}`
}

export const formatRate = perSecond => perSecond == null ? UNKNOWN : `${formatCompact(perSecond)}/s`
export const formatByteRate = perSecond => perSecond == null ? UNKNOWN : `${formatBytes(perSecond)}/s`
export const formatLatency = seconds => seconds >= 1 ? `${formatCompact(seconds)} s` : `${formatCompact(seconds * 1000)} ms`

/** Converts the traffic in one sample interval to rates per second. They are undefined if it is unknown. */
export function toRates(traffic, intervalMs) {
  const [producedBytes, produced, fetchedBytes, fetched] = (traffic ?? []).map(count => count * 1000 / intervalMs)
  return { producedBytes, produced, fetchedBytes, fetched }
}

const DURATION_UNITS = [['day', 86400e3], ['hour', 3600e3], ['minute', 60e3], ['second', 1e3], ['millisecond', 1]]

/** Formats an age, rounded down to its largest unit. */
export function formatAge(ms) {
  const [unit, unitMs] = DURATION_UNITS.slice(0, 3).find(([, unitMs]) => ms >= 2 * unitMs) ?? DURATION_UNITS[3]
  return pluralize(Math.max(Math.floor((ms + 500) / unitMs), 0), unit)
}

/** Formats a setting in the largest unit that represents it exactly. */
export function formatDuration(ms) {
  const [unit, unitMs] = DURATION_UNITS.find(([, unitMs]) => ms >= unitMs && ms % unitMs === 0) ?? DURATION_UNITS.at(-1)
  return pluralize(ms / unitMs, unit)
}

/** The last day of the year 9999, in Unix milliseconds. Producers can set any timestamp. */
const MAX_TIMESTAMP_MS = 253402214400e3

/** Formats a timestamp in the browser's time zone, with millisecond precision. */
export function formatTimestamp(ms) {
  if (ms < 0) return 'no timestamp'
  if (!(ms < MAX_TIMESTAMP_MS)) return 'after year 9999'
  const localMs = ms - new Date(ms).getTimezoneOffset() * 60e3
  return new Date(localMs).toISOString().slice(0, 23).replace('T', ' ')
}

/** Formats a timestamp as the value of a `datetime-local` input. */
export const toDatetimeLocal = ms => formatTimestamp(ms).slice(0, 19).replace(' ', 'T')

export const toSentence = text => text[0].toUpperCase() + text.slice(1).replace(/\.?$/, '.')

/** Formats partitions by topic: "orders: 0, 2; payments: 1". */
export function formatPartitions(partitions) {
  const byTopic = new Map()
  for (const { topic, partition } of partitions) {
    if (!byTopic.has(topic)) byTopic.set(topic, [])
    byTopic.get(topic).push(partition)
  }
  return [...byTopic].map(([topic, indexes]) => `${topic}: ${indexes.sort((a, b) => a - b).join(', ')}`).join('; ')
}

/** Returns the sum of a value of each item, or null if any is unknown. */
export const sumBy = (items, value) => items.reduce((sum, item) => sum == null || value(item) == null ? null : sum + value(item), 0)
