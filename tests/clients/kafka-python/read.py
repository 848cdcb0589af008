"""Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ..."""

import sys

from kafka import KafkaConsumer, TopicPartition
from records import show

bootstrap, topic, *offsets = sys.argv[1:]
consumer = KafkaConsumer(bootstrap_servers=bootstrap)
partition = TopicPartition(topic, 0)
consumer.assign([partition])
for offset in offsets:
    consumer.seek(partition, int(offset))
    for m in consumer:
        if not show(m.offset, m.timestamp, m.key, m.value, m.headers):
            break
consumer.close()
