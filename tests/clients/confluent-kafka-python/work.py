"""A worker in a share group; see tests/clients/queues. Arguments: BOOTSTRAP TOPIC GROUP [stall]."""

import os
import signal
import sys
import time

from confluent_kafka import AcknowledgeType, ShareConsumer

bootstrap, topic, group, *stall = sys.argv[1:]
job_ms = int(os.environ.get("JOB_MS", 0))
config = {"bootstrap.servers": bootstrap, "group.id": group, "share.acknowledgement.mode": "explicit"}
if job_ms:
    config["max.poll.records"] = 1
consumer = ShareConsumer(config)
consumer.subscribe([topic])
while True:
    for message in consumer.poll(1):
        if message.error():
            sys.exit(message.error())
        job = message.value().decode()
        # Workers share an output file. With PYTHONUNBUFFERED, print would write a line in pieces.
        sys.stdout.write(f"{job} {message.delivery_count()}\n")
        sys.stdout.flush()
        if stall:
            signal.pause()
        time.sleep(job_ms / 1000)
        _, attempts, result = job.split()
        is_last_attempt = message.delivery_count() >= int(attempts)
        consumer.acknowledge(message, AcknowledgeType[result.upper()] if is_last_attempt else AcknowledgeType.RELEASE)
