"""Produces or consumes with the default settings until killed, for tests/faults/client-versions.

Usage: survive.py produce|consume BOOTSTRAP TOPIC

Prints `acked`, `failed` or `read`, the partition and the value for each record.
"""

import functools
import itertools
import os
import sys
import time

from confluent_kafka import Consumer, KafkaException, Producer

PARTITIONS = 6
ROUND_SECONDS = 0.25
POLL_SECONDS = 1

command, bootstrap, topic = sys.argv[1:]


def report(event, partition, value):
    os.write(sys.stdout.fileno(), f"{event} {partition} {value}\n".encode())


def report_delivery(partition, value, error, _record=None):
    if error:
        print(error, file=sys.stderr)
    report("failed" if error else "acked", partition, value)


def produce():
    producer = Producer({"bootstrap.servers": bootstrap})
    for value in itertools.count():
        round_end = time.monotonic() + ROUND_SECONDS
        for partition in range(PARTITIONS):
            on_delivery = functools.partial(report_delivery, partition, value)
            try:
                producer.produce(topic, str(value), partition=partition, on_delivery=on_delivery)
            except (BufferError, KafkaException) as error:
                on_delivery(error)
        while (remaining_seconds := round_end - time.monotonic()) > 0:
            producer.poll(remaining_seconds)


def consume():
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": topic, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    while True:
        record = consumer.poll(POLL_SECONDS)
        if record is None:
            continue
        if record.error():
            print(record.error(), file=sys.stderr)
        else:
            report("read", record.partition(), record.value().decode())


{"produce": produce, "consume": consume}[command]()
