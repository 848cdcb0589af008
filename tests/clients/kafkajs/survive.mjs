// Produces or consumes with the default settings until killed, for tests/faults/client-versions.
// Usage: survive.mjs produce|consume BOOTSTRAP TOPIC
// Prints `acked`, `failed` or `read`, the partition and the value for each record.
import { setTimeout as sleep } from 'node:timers/promises'
import kafkajs from 'kafkajs'

const PARTITIONS = 6
const ROUND_MS = 250

const [command, bootstrap, topic] = process.argv.slice(2)
// The default log level would write to stdout.
const kafka = new kafkajs.Kafka({ brokers: [bootstrap], logLevel: kafkajs.logLevel.WARN })

async function produceTo(producer, partition) {
  for (let round = 0; ; round++) {
    try {
      await producer.send({ topic, messages: [{ partition, value: String(round) }] })
      console.log(`acked ${partition} ${round}`)
    } catch (error) {
      console.error(String(error))
      console.log(`failed ${partition} ${round}`)
    }
    await sleep(ROUND_MS)
  }
}

async function produce() {
  const producer = kafka.producer()
  await producer.connect()
  for (let partition = 0; partition < PARTITIONS; partition++) {
    produceTo(producer, partition)
  }
}

// The library logs errors, and restarts the consumer after those that it considers retriable.
async function consume() {
  const consumer = kafka.consumer({ groupId: topic })
  await consumer.connect()
  await consumer.subscribe({ topic, fromBeginning: true })
  const eachMessage = async ({ partition, message }) => console.log(`read ${partition} ${message.value}`)
  await consumer.run({ eachMessage })
}

await { produce, consume }[command]()
