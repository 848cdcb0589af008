// Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ...
import kafkajs from 'kafkajs'
import { show } from './records.mjs'

const [bootstrap, topic, ...offsets] = process.argv.slice(2)
const kafka = new kafkajs.Kafka({ brokers: [bootstrap], logLevel: kafkajs.logLevel.ERROR })
const consumer = kafka.consumer({ groupId: `${topic}-read` })
await consumer.connect()
await consumer.subscribe({ topic })
await new Promise(done => {
  const next = () => (offsets.length > 0 ? consumer.seek({ topic, partition: 0, offset: offsets.shift() }) : done())
  consumer.run({ eachMessage: async ({ message }) => show(message) || next() })
  next()
})
await consumer.disconnect()
