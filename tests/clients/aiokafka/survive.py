"""Produces or consumes with the default settings until killed, for tests/faults/client-versions.

Usage: survive.py produce|consume BOOTSTRAP TOPIC

Prints `acked`, `failed` or `read`, the partition and the value for each record.
"""

import asyncio
import itertools
import logging
import os
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.errors import KafkaError

PARTITIONS = 6
ROUND_SECONDS = 0.25
ERROR_PAUSE_SECONDS = 1

command, bootstrap, topic = sys.argv[1:]
logging.basicConfig(level=logging.WARNING)


def report(event, partition, value):
    os.write(sys.stdout.fileno(), f"{event} {partition} {value}\n".encode())


async def produce_to(producer, partition):
    for value in itertools.count():
        try:
            await producer.send_and_wait(topic, str(value).encode(), partition=partition)
        except KafkaError as error:
            print(repr(error), file=sys.stderr)
            report("failed", partition, value)
        else:
            report("acked", partition, value)
        await asyncio.sleep(ROUND_SECONDS)


async def produce():
    producer = AIOKafkaProducer(bootstrap_servers=bootstrap)
    await producer.start()
    await asyncio.gather(*(produce_to(producer, partition) for partition in range(PARTITIONS)))


async def consume():
    consumer = AIOKafkaConsumer(topic, bootstrap_servers=bootstrap, group_id=topic, auto_offset_reset="earliest")
    await consumer.start()
    while True:
        try:
            async for record in consumer:
                report("read", record.partition, record.value.decode())
        except KafkaError as error:
            print(repr(error), file=sys.stderr)
            await asyncio.sleep(ERROR_PAUSE_SECONDS)


asyncio.run({"produce": produce, "consume": consume}[command]())
