// Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ...
import { Consumer } from '@platformatic/kafka'
import { show } from './records.mjs'

const [bootstrap, topic, ...offsets] = process.argv.slice(2)
const consumer = new Consumer({ clientId: 'read', groupId: `${topic}-read`, bootstrapBrokers: [bootstrap] })
for (const offset of offsets) {
  const from = [{ topic, partition: 0, offset: BigInt(offset) }]
  const stream = await consumer.consume({ topics: [topic], mode: 'manual', offsets: from })
  for await (const message of stream) if (!show(message)) break
  await stream.close()
}
await consumer.close()
