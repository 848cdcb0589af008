"""The driver of tests/clients/backlog, which describes its arguments."""

import sys
from itertools import islice

from kafka import KafkaConsumer, KafkaProducer, TopicPartition
from records import read_backlog, show_backlog

bootstrap, topic, partitions, mode, *arguments = sys.argv[1:]


def produce():
    producer = KafkaProducer(bootstrap_servers=bootstrap)
    futures = [producer.send(topic, value, key) for key, value in read_backlog()]
    for future in futures:
        future.get()
    producer.close()


def consume(count, fetch_bytes):
    consumer = KafkaConsumer(
        bootstrap_servers=bootstrap, fetch_max_bytes=fetch_bytes, max_partition_fetch_bytes=fetch_bytes
    )
    consumer.assign([TopicPartition(topic, p) for p in range(int(partitions))])
    consumer.seek_to_beginning()
    for message in islice(consumer, count):
        show_backlog(message.partition, message.key, message.value)
    consumer.close()


if mode == "produce":
    produce()
else:
    consume(*map(int, arguments))
