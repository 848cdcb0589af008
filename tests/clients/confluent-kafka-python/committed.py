"""Checks that acknowledged offset commits survive broker kills.

Commits increasing offsets in a separate group until FILE exists. Then checks that GROUP has
committed the end of every partition of TOPIC. Arguments: BOOTSTRAP TOPIC GROUP FILE.
"""

import os
import sys
import time

from confluent_kafka import Consumer, KafkaException, TopicPartition
from records import expect, fail

bootstrap, topic, group, path = sys.argv[1:]
# GROUP's own offsets may move backward: after a disconnect, librdkafka can retry an old commit
# after a newer one.
consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": f"{group}-standalone"})
attempted = acknowledged = 0
while not os.path.exists(path):
    time.sleep(0.1)
    try:
        (found,) = consumer.committed([TopicPartition(topic, 0)], timeout=10)
        if not acknowledged <= max(found.offset, 0) <= attempted:
            fail(f"committed offset is {found.offset}; last acknowledged {acknowledged}, last attempted {attempted}")
        attempted += 1
        consumer.commit(offsets=[TopicPartition(topic, 0, attempted)], asynchronous=False)
        acknowledged = attempted
    except KafkaException as error:
        print(error, flush=True)  # The broker is down.
consumer.close()

consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": group})
partitions = [TopicPartition(topic, p) for p in consumer.list_topics(topic).topics[topic].partitions]
for p in consumer.committed(partitions):
    _, end = consumer.get_watermark_offsets(p)
    expect(f"partition {p.partition}: committed", max(p.offset, 0), end)
consumer.close()
