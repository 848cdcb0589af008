// Tests kafkajs, which can consume only in a group. Arguments: BOOTSTRAP TOPIC COUNT.
import kafkajs from 'kafkajs'
import { securitySettings } from './auth.mjs'
import { PARTITIONS, Records, eventually, expect, version } from './records.mjs'

console.log(version('kafkajs'))
const [bootstrap, topic, count] = process.argv.slice(2)
const kafka = new kafkajs.Kafka({ brokers: [bootstrap], ...securitySettings(), logLevel: kafkajs.logLevel.ERROR })
const compression = { none: kafkajs.CompressionTypes.None, gzip: kafkajs.CompressionTypes.GZIP }
const records = new Records(Number(count), Object.keys(compression)) // Other codecs need plugins.

const admin = kafka.admin()
await admin.connect()
const listed = async () => (await admin.listTopics()).includes(topic)
expect('created', await admin.createTopics({ topics: [{ topic, numPartitions: PARTITIONS }] }), true)
await eventually('the topic is listed', listed)
const described = await admin.fetchTopicMetadata({ topics: [topic] })
expect('partitions', described.topics[0].partitions.length, PARTITIONS)

const producer = kafka.producer()
await producer.connect()
for (const codec of records.codecs) {
  for (const messages of records.forCodec(codec)) {
    const sent = await producer.send({ topic, compression: compression[codec], messages })
    for (const { partition, baseOffset } of sent) {
      expect('delivery: offset', Number(baseOffset), messages.find(m => m.partition === partition).offset)
    }
  }
}
await producer.disconnect()

const consumer = kafka.consumer({ groupId: topic })
await consumer.connect()
await consumer.subscribe({ topic, fromBeginning: true })
await consumer.run({ eachMessage: async ({ partition, message }) => records.check(read(partition, message)) })
await eventually('all records are read', () => records.allRead(), 120)
await consumer.disconnect() // Commits the offsets.
const [committed] = await admin.fetchOffsets({ groupId: topic, topics: [topic] })
for (const { partition, offset } of committed.partitions) {
  expect('committed', Number(offset), records.end(partition))
}

for (const { partition, low, high } of await admin.fetchTopicOffsets(topic)) {
  expect('earliest offset', Number(low), 0)
  expect('latest offset', Number(high), records.end(partition))
  const r = records.get(records.count / 2 + partition)
  const found = await admin.fetchTopicOffsetsByTimestamp(topic, r.timestamp)
  expect('offset for timestamp', Number(found.find(f => f.partition === r.partition).offset), r.offset)
}

await admin.deleteTopics({ topics: [topic] })
await eventually('the topic is deleted', async () => !(await listed()))
await admin.disconnect()

function read(partition, { offset, timestamp, key, value, headers }) {
  const text = bytes => bytes && bytes.toString()
  return {
    partition,
    offset: Number(offset),
    timestamp: Number(timestamp),
    key: text(key),
    value: text(value),
    headers: Object.fromEntries(Object.entries(headers).map(([name, bytes]) => [name, text(bytes)]))
  }
}
