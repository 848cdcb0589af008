"""Tests confluent-kafka, the Python binding of librdkafka. Arguments: BOOTSTRAP TOPIC COUNT."""

import sys

import confluent_kafka
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from auth import security_settings
from records import PARTITIONS, Record, Records, eventually, expect, fail

print(f"{confluent_kafka.__version__} on librdkafka {confluent_kafka.libversion()[0]}", flush=True)
bootstrap, topic, count = sys.argv[1], sys.argv[2], int(sys.argv[3])
server = {"bootstrap.servers": bootstrap, **security_settings()}
records = Records(count, ["none", "gzip", "snappy", "lz4", "zstd"])

admin = AdminClient(server)
admin.create_topics([NewTopic(topic, PARTITIONS)])[topic].result()
eventually("the topic is listed", lambda: topic in admin.list_topics().topics)
expect("partitions", len(admin.list_topics(topic).topics[topic].partitions), PARTITIONS)


def delivered(record):
    def check(error, message):
        expect("delivery", (error, message.partition(), message.offset()), (None, *record[:2]))

    return check


for codec in records.codecs:
    producer = Producer({**server, "compression.type": codec})
    for r in records.for_codec(codec):
        producer.produce(
            topic,
            r.value,
            r.key,
            r.partition,
            on_delivery=delivered(r),
            timestamp=r.timestamp,
            headers=r.headers,
        )
        producer.poll(0)
    expect("undelivered", producer.flush(60), 0)


def read(consumer):
    records.rewind()
    while not records.all_read():
        message = consumer.poll(30)
        if message is None:
            fail(f"no more records after {records.seen}")
        if message.error():
            fail(message.error())
        records.check(
            Record(
                message.partition(),
                message.offset(),
                message.timestamp()[1],
                message.key(),
                message.value(),
                message.headers() or [],
            )
        )


# A group id is required, and auto-commit would use it. With assign(), the consumer never joins.
consumer = Consumer({**server, "group.id": "none", "enable.auto.commit": False})
consumer.assign([TopicPartition(topic, p, 0) for p in range(PARTITIONS)])
read(consumer)
for p in range(PARTITIONS):
    ends = consumer.get_watermark_offsets(TopicPartition(topic, p))
    expect("earliest and latest offset", ends, (0, records.end(p)))
    r = records[records.count // 2 + p]
    found = consumer.offsets_for_times([TopicPartition(topic, r.partition, r.timestamp)])
    expect("offset for timestamp", found[0].offset, r.offset)
consumer.close()

for protocol in ["classic", "consumer"]:
    group = f"{topic}-{protocol}"
    config = {**server, "group.id": group, "group.protocol": protocol}
    consumer = Consumer({**config, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    read(consumer)
    consumer.close()  # Commits the offsets.
    listed = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])[group].result()
    committed = {p.partition: p.offset for p in listed.topic_partitions}
    expect("committed", committed, {p: records.end(p) for p in range(PARTITIONS)})

admin.delete_topics([topic])[topic].result()
eventually("the topic is deleted", lambda: topic not in admin.list_topics().topics)
