"""Verifies a producer's output: every acknowledged record is stored exactly once, in order, at its
acknowledged offset. Arguments: BOOTSTRAP TOPIC ACKS.
"""

import sys

from confluent_kafka import Consumer, TopicPartition
from records import PARTITIONS, fail

bootstrap, topic, acks = sys.argv[1:]
consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "none", "enable.auto.commit": False})
stored = {}
for p in range(PARTITIONS):
    _, end = consumer.get_watermark_offsets(TopicPartition(topic, p))
    consumer.assign([TopicPartition(topic, p, 0)])
    last, offset = -1, -1
    while offset < end - 1:
        message = consumer.poll(30)
        if message is None or message.error():
            fail(f"partition {p} ends after offset {offset}, not {end - 1}: {message and message.error()}")
        n, offset = int(message.value()), message.offset()
        if n <= last:
            fail(f"partition {p}, offset {offset}: record {n} comes after {last}")
        last = n
        stored[n] = (p, offset)
consumer.close()

with open(acks) as file:
    for line in file:
        n, partition, offset = map(int, line.split())
        if stored.pop(n, None) != (partition, offset):
            fail(f"record {n} is not at the acknowledged partition {partition}, offset {offset}")
if stored:
    fail(f"{len(stored)} records were never acknowledged")
