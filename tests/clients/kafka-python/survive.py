"""Produces or consumes with the default settings until killed, for tests/faults/client-versions.

Usage: survive.py produce|consume BOOTSTRAP TOPIC

Prints `acked`, `failed` or `read`, the partition and the value for each record.
"""

import itertools
import logging
import os
import sys
import time

from kafka import KafkaConsumer, KafkaProducer
from kafka.errors import KafkaError

PARTITIONS = 6
ROUND_SECONDS = 0.25
ERROR_PAUSE_SECONDS = 1

command, bootstrap, topic = sys.argv[1:]
logging.basicConfig(level=logging.WARNING)


def report(event, partition, value):
    os.write(sys.stdout.fileno(), f"{event} {partition} {value}\n".encode())


def send(producer, partition, value):
    def on_success(_metadata):
        report("acked", partition, value)

    def on_error(error):
        print(repr(error), file=sys.stderr)
        report("failed", partition, value)

    try:
        delivery = producer.send(topic, str(value).encode(), partition=partition)
    except KafkaError as error:
        on_error(error)
    else:
        delivery.add_callback(on_success)
        delivery.add_errback(on_error)


def produce():
    producer = KafkaProducer(bootstrap_servers=bootstrap)
    for value in itertools.count():
        for partition in range(PARTITIONS):
            send(producer, partition, value)
        time.sleep(ROUND_SECONDS)


def consume():
    consumer = KafkaConsumer(topic, bootstrap_servers=bootstrap, group_id=topic, auto_offset_reset="earliest")
    while True:
        try:
            for record in consumer:
                report("read", record.partition, record.value.decode())
        except KafkaError as error:
            print(repr(error), file=sys.stderr)
            time.sleep(ERROR_PAUSE_SECONDS)


{"produce": produce, "consume": consume}[command]()
