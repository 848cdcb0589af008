"""Produces or consumes at full speed for tests/clients/quotas, and prints the number of records
that were acknowledged or received after the warm-up.
Arguments: BOOTSTRAP TOPIC produce|consume CLIENT_ID WARM_UP_SECONDS SECONDS"""

import os
import sys
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

bootstrap, topic, direction, client_id, warm_up_seconds, seconds = sys.argv[1:]
config = {"bootstrap.servers": bootstrap, "client.id": client_id}
records = 0
start = end = float("inf")


def count(error, _message=None):
    global records, start, end
    assert error is None, error
    now = time.monotonic()
    if start == float("inf"):
        start = now + int(warm_up_seconds)
        end = start + int(seconds)
    if start <= now < end:
        records += 1


if direction == "produce":
    producer = Producer(config)
    while time.monotonic() < end:
        try:
            producer.produce(topic, bytes(1000), on_delivery=count)
            producer.poll(0)
        except BufferError:
            producer.poll(0.01)
else:
    consumer = Consumer(config | {"group.id": client_id, "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
    while time.monotonic() < end:
        for message in consumer.consume(1000, 0.01):
            count(message.error())
print(records, flush=True)
os._exit(0)  # Does not wait for the queued records.
