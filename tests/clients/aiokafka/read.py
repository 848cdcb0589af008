"""Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ..."""

import asyncio
import sys

from aiokafka import AIOKafkaConsumer, TopicPartition
from records import show


async def main(bootstrap, topic, *offsets):
    consumer = AIOKafkaConsumer(bootstrap_servers=bootstrap)
    await consumer.start()
    partition = TopicPartition(topic, 0)
    consumer.assign([partition])
    for offset in offsets:
        consumer.seek(partition, int(offset))
        async for m in consumer:
            if not show(m.offset, m.timestamp, m.key, m.value, m.headers):
                break
    await consumer.stop()


asyncio.run(main(*sys.argv[1:]))
