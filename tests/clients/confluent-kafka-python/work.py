"""A worker in a share group; see tests/clients/queues. Arguments: BOOTSTRAP TOPIC GROUP [stall]."""

import signal
import sys

from confluent_kafka import AcknowledgeType, ShareConsumer

bootstrap, topic, group, *stall = sys.argv[1:]
consumer = ShareConsumer({"bootstrap.servers": bootstrap, "group.id": group, "share.acknowledgement.mode": "explicit"})
consumer.subscribe([topic])
while True:
    for message in consumer.poll(1):
        if message.error():
            sys.exit(message.error())
        job = message.value().decode()
        print(job, message.delivery_count(), flush=True)
        if stall:
            signal.pause()
        _, attempts, result = job.split()
        is_last_attempt = message.delivery_count() >= int(attempts)
        consumer.acknowledge(message, AcknowledgeType[result.upper()] if is_last_attempt else AcknowledgeType.RELEASE)
