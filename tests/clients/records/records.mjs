// The numbered records that every client produces and verifies. tests/README.md specifies them.

import { readFileSync } from 'node:fs'
import { createInterface } from 'node:readline'

export const PARTITIONS = 3

// A request of 50 MB, in which each partition's batch is about half of the default `max.message.bytes`.
const MAX_BACKLOG_CHUNK_RECORDS = 5000

// Returns the version of an installed package.
export function version(name) {
  return JSON.parse(readFileSync(new URL(`node_modules/${name}/package.json`, import.meta.url))).version
}

export class Records {
  // Divides the records equally among the codecs.
  constructor(count, codecs) {
    this.codecs = codecs
    this.share = Math.floor(count / codecs.length)
    this.count = this.share * codecs.length
    this.start = Date.now() - this.count
    this.rewind()
  }

  get(n) {
    const codec = this.codecs[Math.floor(n / this.share)]
    return {
      partition: n % PARTITIONS,
      offset: Math.floor(n / PARTITIONS),
      timestamp: this.start + n,
      key: n % 2 === 0 ? `${n}` : null,
      value: value(n),
      headers: codec === 'none' ? {} : { codec }
    }
  }

  // Yields a codec's records in chunks that fit in one request, because these clients send each
  // call as one batch.
  *forCodec(codec) {
    const first = this.codecs.indexOf(codec) * this.share
    for (let n = first; n < first + this.share; n += 1000) {
      const length = Math.min(1000, first + this.share - n)
      yield Array.from({ length }, (_, i) => this.get(n + i))
    }
  }

  // Returns the partition's end offset.
  end(partition) {
    return Math.floor((this.count - partition + PARTITIONS - 1) / PARTITIONS)
  }

  // Resets the read position of every partition.
  rewind() {
    this.seen = Array(PARTITIONS).fill(0)
  }

  // Checks that a consumed record is the next one expected in its partition.
  check(actual) {
    const expected = this.get(this.seen[actual.partition]++ * PARTITIONS + actual.partition)
    const [read, sent] = [JSON.stringify(actual), JSON.stringify(expected)]
    if (read !== sent) fail(`\ngot      ${read.slice(0, 300)}\nexpected ${sent.slice(0, 300)}`)
  }

  allRead() {
    return this.seen.reduce((sum, n) => sum + n) === this.count
  }
}

function value(n) {
  if (n % 10 === 4) return null
  if (n % 10 === 7) return ''
  const size = n % 1000 === 500 ? 100_000 : n % 100 === 50 ? 10_000 : n % 10 === 5 ? 1_000 : 100
  return `${n} `.repeat(size).slice(0, size)
}

// Prints a record in the format of the `read` drivers. Returns whether more follow.
export function show({ offset, timestamp, key, value, headers }) {
  const entries = headers instanceof Map ? [...headers] : Object.entries(headers)
  const text = entries.map(([name, value]) => `${name}=${value}`)
  console.log([offset, timestamp, key ?? 'NULL', value ?? 'NULL', ...text].join('|'))
  return `${key}` !== 'end'
}

// Yields the records that have arrived on the stdin of a `backlog` driver since the last chunk.
// These clients have no buffer, and send each call as one request.
export async function* readBacklog() {
  const waiting = []
  let isOpen = true
  const lines = createInterface({ input: process.stdin })
  lines.on('line', line => {
    const [key, value] = line.split(' ')
    waiting.push({ key, value })
  })
  lines.on('close', () => (isOpen = false))
  while (isOpen || waiting.length > 0) {
    if (waiting.length > 0) yield waiting.splice(0, MAX_BACKLOG_CHUNK_RECORDS)
    else await new Promise(resolve => setTimeout(resolve, 10))
  }
}

// Prints a record in the format of the `backlog` drivers.
export function showBacklog(partition, { key, value }) {
  console.log(`${partition} ${key} ${value}`)
}

export function expect(label, actual, expected) {
  if (actual !== expected) fail(`${label}: expected ${expected}, got ${actual}`)
}

// Waits for a change that the broker may apply after it has responded.
export async function eventually(label, condition, seconds = 10) {
  for (let i = 0; i < seconds * 10; i++) {
    if (await condition()) return
    await new Promise(resolve => setTimeout(resolve, 100))
  }
  fail(`timed out after ${seconds} s waiting until ${label}`)
}

export function fail(message) {
  console.error(`FAILED: ${message}`)
  process.exit(1)
}
