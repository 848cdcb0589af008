"""Produces numbered records until ACKS.end exists, and logs each acknowledgement to ACKS.
Arguments: BOOTSTRAP TOPIC ACKS.
"""

import os
import sys
import time

from kafka import KafkaAdminClient, KafkaProducer
from kafka.admin import NewTopic
from records import PARTITIONS, expect

bootstrap, topic, acks = sys.argv[1:]
KafkaAdminClient(bootstrap_servers=bootstrap).create_topics([NewTopic(topic, PARTITIONS, 1)])
producer = KafkaProducer(bootstrap_servers=bootstrap)  # Idempotent by default.
sent = acknowledged = 0


def acknowledge(n, metadata):
    global acknowledged
    acknowledged += 1
    file.write(f"{n} {metadata.partition} {metadata.offset}\n")


with open(acks, "w", buffering=1) as file:
    while not os.path.exists(f"{acks}.end"):
        future = producer.send(topic, b"%-100d" % sent, partition=sent % PARTITIONS)
        future.add_callback(acknowledge, sent)
        future.add_errback(lambda error: print(repr(error), file=sys.stderr))
        sent += 1
        if sent % 10 == 0:
            time.sleep(0.005)
    producer.close()
expect("acknowledged", acknowledged, sent)
