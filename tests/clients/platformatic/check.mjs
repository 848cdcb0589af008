// Tests @platformatic/kafka. Arguments: BOOTSTRAP TOPIC COUNT.
// Its streams require a group, so the test uses fetch() to read without one.
import { Admin, Consumer, Producer, compressionsAlgorithms, stringSerializers } from '@platformatic/kafka'
import { securitySettings } from './auth.mjs'
import { PARTITIONS, Records, eventually, expect, fail, version } from './records.mjs'

console.log(version('@platformatic/kafka'))
const [bootstrap, topic, count] = process.argv.slice(2)
const config = { clientId: 'check', bootstrapBrokers: [bootstrap], ...securitySettings() }
const codecs = Object.keys(compressionsAlgorithms).filter(codec => compressionsAlgorithms[codec].available)
const records = new Records(Number(count), codecs) // zstd needs Node.js 22.

const admin = new Admin(config)
const listed = async () => (await admin.listTopics()).includes(topic)
await admin.createTopics({ topics: [topic], partitions: PARTITIONS, replicas: 1 })
await eventually('the topic is listed', listed)
const described = (await admin.metadata({ topics: [topic] })).topics.get(topic)
expect('partitions', described.partitions.length, PARTITIONS)

const producer = new Producer({ ...config, serializers: stringSerializers })
for (const compression of codecs) {
  for (const part of records.forCodec(compression)) {
    const messages = part.map(r => ({ ...r, topic, timestamp: BigInt(r.timestamp) }))
    const { offsets } = await producer.send({ messages, compression })
    for (const { partition, offset } of offsets) {
      expect('delivery: offset', Number(offset), part.find(r => r.partition === partition).offset)
    }
  }
}
await producer.close()

const consumer = new Consumer({ ...config, groupId: 'none' })
while (!records.allRead()) {
  const before = records.seen.join()
  const partitions = records.seen.map((offset, partition) => ({
    partition,
    fetchOffset: BigInt(offset),
    currentLeaderEpoch: -1,
    lastFetchedEpoch: -1,
    partitionMaxBytes: 1 << 20
  }))
  const node = described.partitions[0].leader
  const { responses } = await consumer.fetch({ node, topics: [{ topicId: described.id, partitions }] })
  responses.forEach(response => response.partitions.forEach(readBatches))
  if (records.seen.join() === before) fail(`no more records after ${before}`)
}
const offsets = async timestamp => (await consumer.listOffsets({ topics: [topic], timestamp })).get(topic)
for (let p = 0; p < PARTITIONS; p++) {
  expect('earliest offset', Number((await offsets(-2n))[p]), 0)
  expect('latest offset', Number((await offsets(-1n))[p]), records.end(p))
  const r = records.get(records.count / 2 + p)
  expect('offset for timestamp', Number((await offsets(BigInt(r.timestamp)))[r.partition]), r.offset)
}
await consumer.close()

for (const groupProtocol of ['classic', 'consumer']) {
  const groupId = `${topic}-${groupProtocol}`
  const consumer = new Consumer({ ...config, groupId, groupProtocol })
  const stream = await consumer.consume({ topics: [topic], mode: 'committed', fallbackMode: 'earliest' })
  records.rewind()
  stream.on('data', m => records.check(read(m.partition, m.offset, m.timestamp, m)))
  await eventually('all records are read', () => records.allRead(), 120)
  await stream.close() // Commits the offsets.
  await consumer.close()
  const [committed] = await admin.listConsumerGroupOffsets({ groups: [groupId] })
  expect('committed partitions', committed.topics[0].partitions.length, PARTITIONS)
  for (const { partitionIndex, committedOffset } of committed.topics[0].partitions) {
    expect('committed', Number(committedOffset), records.end(partitionIndex))
  }
}

await admin.deleteTopics({ topics: [topic] })
await eventually('the topic is deleted', async () => !(await listed()))
await admin.close()

// A fetch returns whole batches, so the first one may start before the requested offset.
function readBatches({ partitionIndex, records: batches }) {
  for (const batch of batches ?? []) {
    for (const r of batch.records) {
      const offset = Number(batch.firstOffset) + r.offsetDelta
      if (offset < records.seen[partitionIndex]) continue
      records.check(read(partitionIndex, offset, batch.firstTimestamp + r.timestampDelta, r))
    }
  }
}

function read(partition, offset, timestamp, { key, value, headers }) {
  const text = bytes => bytes?.toString() ?? null
  return {
    partition,
    offset: Number(offset),
    timestamp: Number(timestamp),
    key: text(key),
    value: text(value),
    headers: Object.fromEntries([...headers].map(([name, value]) => [text(name), text(value)]))
  }
}
