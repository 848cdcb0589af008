"""The driver of tests/clients/backlog, which describes its arguments."""

import asyncio
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from records import read_backlog, show_backlog

bootstrap, topic, partitions, mode, *arguments = sys.argv[1:]


async def produce():
    records = read_backlog()
    futures = []
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        # Reading stdin on the event loop would keep the producer from sending.
        while record := await asyncio.to_thread(next, records, None):
            key, value = record
            futures.append(await producer.send(topic, value, key))
        await asyncio.gather(*futures)


async def consume(count, fetch_bytes):
    async with AIOKafkaConsumer(
        bootstrap_servers=bootstrap, fetch_max_bytes=fetch_bytes, max_partition_fetch_bytes=fetch_bytes
    ) as consumer:
        consumer.assign([TopicPartition(topic, p) for p in range(int(partitions))])
        await consumer.seek_to_beginning()
        for _ in range(count):
            message = await consumer.getone()
            show_backlog(message.partition, message.key, message.value)


asyncio.run(produce() if mode == "produce" else consume(*map(int, arguments)))
