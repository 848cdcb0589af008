"""The driver of tests/clients/backlog, which describes its arguments."""

import sys

from confluent_kafka import Consumer, Producer, TopicPartition
from records import expect, fail, read_backlog, show_backlog

bootstrap, topic, partitions, mode, *arguments = sys.argv[1:]
server = {"bootstrap.servers": bootstrap, "error_cb": fail}


def produce():
    producer = Producer(server)  # The default queue holds 1 GiB or 100,000 records.
    for key, value in read_backlog():
        producer.produce(topic, value, key, on_delivery=lambda error, _: expect("delivery error", error, None))
        producer.poll(0)
    producer.flush()


def consume(count, fetch_bytes):
    sizes = {"fetch.max.bytes": fetch_bytes, "max.partition.fetch.bytes": fetch_bytes}
    consumer = Consumer({**server, **sizes, "group.id": "none", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, p, 0) for p in range(int(partitions))])
    for _ in range(count):
        message = consumer.poll()
        expect("fetch error", message.error(), None)
        show_backlog(message.partition(), message.key(), message.value())
    consumer.close()


if mode == "produce":
    produce()
else:
    consume(*map(int, arguments))
