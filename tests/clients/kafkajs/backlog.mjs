// The driver of tests/clients/backlog, which describes its arguments.
import kafkajs from 'kafkajs'
import { fail, readBacklog, showBacklog } from './records.mjs'

const [bootstrap, topic, , mode, count, fetchBytes] = process.argv.slice(2)
const kafka = new kafkajs.Kafka({ brokers: [bootstrap], logLevel: kafkajs.logLevel.NOTHING })

async function produce() {
  const producer = kafka.producer()
  await producer.connect()
  for await (const messages of readBacklog()) await producer.send({ topic, messages })
  await producer.disconnect()
}

async function consume(count, fetchBytes) {
  const consumer = kafka.consumer({ groupId: topic, maxBytes: fetchBytes, maxBytesPerPartition: fetchBytes })
  consumer.on(consumer.events.CRASH, event => fail(event.payload.error))
  await consumer.connect()
  await consumer.subscribe({ topic, fromBeginning: true })
  let read = 0
  await new Promise(done => {
    const eachMessage = async ({ partition, message }) => {
      showBacklog(partition, message)
      if (++read === count) done()
    }
    consumer.run({ eachMessage })
  })
  await consumer.disconnect()
}

await (mode === 'produce' ? produce() : consume(Number(count), Number(fetchBytes)))
