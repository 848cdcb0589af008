"""Sends a record to each partition every 20 ms, and prints MILLISECONDS CLIENT PARTITION for each
acknowledgement. Runs until it is killed.

Arguments: BOOTSTRAP TOPIC.
"""

import sys
import time

from confluent_kafka import KafkaException, Producer

bootstrap, topic = sys.argv[1:]
producer = Producer({"bootstrap.servers": bootstrap})
partitions = producer.list_topics(topic).topics[topic].partitions


def delivered(error, message):
    if error:
        raise KafkaException(error)
    print(time.time_ns() // 1_000_000, "librdkafka", message.partition(), flush=True)


while True:
    for partition in partitions:
        producer.produce(topic, b"record", partition=partition, on_delivery=delivered)
    end = time.monotonic() + 0.02
    while (remaining := end - time.monotonic()) > 0:
        producer.poll(remaining)
