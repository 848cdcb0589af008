"""Produces numbered records until ACKS.end exists, and logs each acknowledgement to ACKS.

Arguments: BOOTSTRAP TOPIC ACKS [PARTITIONS PAUSE]. Sleeps PAUSE seconds after every ten records.
"""

import os
import sys
import time

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from records import PARTITIONS, expect

bootstrap, topic, acks, *more = sys.argv[1:]
partitions, pause = more or (PARTITIONS, 0.005)
partitions, pause = int(partitions), float(pause)
admin = AdminClient({"bootstrap.servers": bootstrap})
admin.create_topics([NewTopic(topic, partitions)])[topic].result()
producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
sent = acknowledged = 0


def delivered(error, message):
    global acknowledged
    if error:
        print(error, file=sys.stderr)
        return
    acknowledged += 1
    file.write(f"{int(message.value())} {message.partition()} {message.offset()}\n")


with open(acks, "w", buffering=1) as file:
    while not os.path.exists(f"{acks}.end"):
        value = b"%-100d" % sent
        producer.produce(topic, value, partition=sent % partitions, on_delivery=delivered)
        sent += 1
        producer.poll(0)
        if sent % 10 == 0:
            time.sleep(pause)
    producer.flush()
expect("acknowledged", acknowledged, sent)
