"""The consumer of bench/outbox. It starts at the end of a topic, prints `ready`, and finally prints its result as JSON.

Usage: outbox_consumer.py BROKER TOPIC watch COUNT | read

watch  Waits for COUNT records without fetching them, and prints their rate from the first to the last.
read   Prints the number and the latency of each record. It ends once it has read a number from stdin, and each
       partition has had a record with a higher number."""

import json
import sys
import threading
import time

from confluent_kafka import Consumer, TopicPartition

WATCH_INTERVAL_S = 0.05

broker, topic, mode, *arguments = sys.argv[1:]
consumer = Consumer({"bootstrap.servers": broker, "group.id": "bench", "enable.auto.commit": False, "log_level": 0})
partitions = consumer.list_topics(topic, timeout=60).topics[topic].partitions


def read_end_offsets():
    return {index: consumer.get_watermark_offsets(TopicPartition(topic, index), timeout=60)[1] for index in partitions}


def watch(count):
    start = sum(read_end_offsets().values())
    print("ready", flush=True)
    while (first := sum(read_end_offsets().values())) == start:
        time.sleep(WATCH_INTERVAL_S)
    began = time.monotonic()
    while (last := sum(read_end_offsets().values())) < start + count:
        time.sleep(WATCH_INTERVAL_S)
    return (last - first) / (time.monotonic() - began)


def read():
    consumer.assign([TopicPartition(topic, index, offset) for index, offset in read_end_offsets().items()])
    consumer.poll(1)
    print("ready", flush=True)
    limits = []
    threading.Thread(target=lambda: limits.append(int(sys.stdin.read())), daemon=True).start()
    records = []
    highest = dict.fromkeys(partitions, 0)
    while not limits or min(highest.values()) <= limits[0]:
        message = consumer.poll(0.1)
        if message and not message.error():
            produced_at, number, _ = message.value().split()
            records.append({"number": int(number), "latency_s": time.time() - float(produced_at)})
            highest[message.partition()] = max(highest[message.partition()], int(number))
    return records


print(json.dumps(watch(int(arguments[0])) if mode == "watch" else read()))
