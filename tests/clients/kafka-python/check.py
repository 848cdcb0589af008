"""Tests kafka-python, a pure Python client. Arguments: BOOTSTRAP TOPIC COUNT."""

import sys

import kafka
from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, TopicPartition
from kafka.admin import NewTopic
from auth import security_settings
from records import PARTITIONS, Record, Records, eventually, expect, fail

print(kafka.__version__, flush=True)
bootstrap, topic, count = sys.argv[1], sys.argv[2], int(sys.argv[3])
server = {"bootstrap_servers": bootstrap, **security_settings()}
records = Records(count, ["none", "gzip", "snappy", "lz4", "zstd"])

admin = KafkaAdminClient(**server)
admin.create_topics([NewTopic(topic, PARTITIONS, 1)])
eventually("the topic is listed", lambda: topic in admin.list_topics())
expect("partitions", len(admin.describe_topics([topic])[0]["partitions"]), PARTITIONS)

for codec in records.codecs:
    producer = KafkaProducer(
        **server, compression_type=None if codec == "none" else codec
    )
    sent = [
        (r[:2], producer.send(topic, r.value, r.key, r.headers, r.partition, r.timestamp))
        for r in records.for_codec(codec)
    ]
    for position, future in sent:
        metadata = future.get(60)
        expect("delivery", (metadata.partition, metadata.offset), position)
    producer.close()


def read(consumer):
    records.rewind()
    while not records.all_read():
        polled = consumer.poll(30_000) or fail(f"no more records after {records.seen}")
        for messages in polled.values():
            for m in messages:
                records.check(Record(m.partition, m.offset, m.timestamp, m.key, m.value, m.headers))


consumer = KafkaConsumer(**server)
partitions = [TopicPartition(topic, p) for p in range(PARTITIONS)]
consumer.assign(partitions)
consumer.seek_to_beginning()
read(consumer)
for p in partitions:
    expect("earliest offset", consumer.beginning_offsets([p])[p], 0)
    expect("latest offset", consumer.end_offsets([p])[p], records.end(p.partition))
    r = records[records.count // 2 + p.partition]
    p = partitions[r.partition]
    expect("offset for timestamp", consumer.offsets_for_times({p: r.timestamp})[p].offset, r.offset)
consumer.close()

consumer = KafkaConsumer(
    topic, **server, group_id=topic, auto_offset_reset="earliest"
)
read(consumer)
consumer.close()  # Commits the offsets.
committed = {p.partition: o.offset for p, o in admin.list_group_offsets(topic)[topic].items()}
expect("committed", committed, {p: records.end(p) for p in range(PARTITIONS)})

admin.delete_topics([topic])
eventually("the topic is deleted", lambda: topic not in admin.list_topics())
