// The driver of tests/clients/backlog, which describes its arguments.
import { Consumer, Producer, stringSerializers } from '@platformatic/kafka'
import { readBacklog, showBacklog } from './records.mjs'

const [bootstrap, topic, , mode, count, fetchBytes] = process.argv.slice(2)
const config = { clientId: 'backlog', bootstrapBrokers: [bootstrap] }

async function produce() {
  const producer = new Producer({ ...config, serializers: stringSerializers })
  for await (const records of readBacklog()) {
    await producer.send({ messages: records.map(record => ({ ...record, topic })) })
  }
  await producer.close()
}

async function consume(count, fetchBytes) {
  const consumer = new Consumer({ ...config, groupId: topic, maxBytes: fetchBytes, maxBytesPerPartition: fetchBytes })
  const stream = await consumer.consume({ topics: [topic], mode: 'earliest' })
  let read = 0
  for await (const message of stream) {
    showBacklog(message.partition, message)
    if (++read === count) break
  }
  await stream.close()
  await consumer.close()
}

await (mode === 'produce' ? produce() : consume(Number(count), Number(fetchBytes)))
