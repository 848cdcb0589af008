"""Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ..."""

import sys

from confluent_kafka import Consumer, TopicPartition
from records import show

bootstrap, topic, *offsets = sys.argv[1:]
consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "none", "enable.auto.commit": False})
for offset in offsets:
    consumer.assign([TopicPartition(topic, 0, int(offset))])
    more = True
    while more:
        m = consumer.poll()
        more = show(m.offset(), m.timestamp()[1], m.key(), m.value(), m.headers())
consumer.close()
