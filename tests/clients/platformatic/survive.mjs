// Produces or consumes with the default settings until killed, for tests/faults/client-versions.
// Usage: survive.mjs produce|consume BOOTSTRAP TOPIC
// Prints `acked`, `failed` or `read`, the partition and the value for each record.
import { setTimeout as sleep } from 'node:timers/promises'
import { Consumer, Producer } from '@platformatic/kafka'

const PARTITIONS = 6
const ROUND_MS = 250

const [command, bootstrap, topic] = process.argv.slice(2)
const settings = { clientId: 'survive', bootstrapBrokers: [bootstrap] }

async function produceTo(producer, partition) {
  for (let round = 0; ; round++) {
    try {
      await producer.send({ messages: [{ topic, partition, value: Buffer.from(String(round)) }] })
      console.log(`acked ${partition} ${round}`)
    } catch (error) {
      console.error(error)
      console.log(`failed ${partition} ${round}`)
    }
    await sleep(ROUND_MS)
  }
}

function produce() {
  const producer = new Producer(settings)
  for (let partition = 0; partition < PARTITIONS; partition++) {
    produceTo(producer, partition)
  }
}

// An error destroys the stream and ends the process, as it does in the library's README.
async function consume() {
  const consumer = new Consumer({ ...settings, groupId: topic })
  const stream = await consumer.consume({ topics: [topic], mode: 'committed', fallbackMode: 'earliest' })
  for await (const { partition, value } of stream) {
    console.log(`read ${partition} ${value}`)
  }
}

await { produce, consume }[command]()
