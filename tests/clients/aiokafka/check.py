"""Tests aiokafka, the asyncio client. Arguments: BOOTSTRAP TOPIC COUNT."""

import asyncio
import sys

import aiokafka
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from auth import security_settings
from records import PARTITIONS, Record, Records, expect, fail


async def main(bootstrap, topic, records):
    server = {"bootstrap_servers": bootstrap, **security_settings()}
    admin = AIOKafkaAdminClient(**server)
    await admin.start()
    created = await admin.create_topics([NewTopic(topic, PARTITIONS, 1)])
    expect("CreateTopics error code", created.topic_errors[0][1], 0)
    await wait_until_listed(admin, topic, True)
    described = await admin.describe_topics([topic])
    expect("partitions", len(described[0]["partitions"]), PARTITIONS)

    for codec in records.codecs:
        producer = AIOKafkaProducer(
            **server, compression_type=None if codec == "none" else codec
        )
        await producer.start()
        sent = [
            (r[:2], await producer.send(topic, r.value, r.key, r.partition, r.timestamp, r.headers))
            for r in records.for_codec(codec)
        ]
        for position, future in sent:
            metadata = await future
            expect("delivery", (metadata.partition, metadata.offset), position)
        await producer.stop()

    consumer = AIOKafkaConsumer(**server)
    await consumer.start()
    partitions = [TopicPartition(topic, p) for p in range(PARTITIONS)]
    consumer.assign(partitions)
    await consumer.seek_to_beginning()
    await read(consumer, records)
    for p in partitions:
        expect("earliest offset", (await consumer.beginning_offsets([p]))[p], 0)
        expect("latest offset", (await consumer.end_offsets([p]))[p], records.end(p.partition))
        r = records[records.count // 2 + p.partition]
        p = partitions[r.partition]
        found = await consumer.offsets_for_times({p: r.timestamp})
        expect("offset for timestamp", found[p].offset, r.offset)
    await consumer.stop()

    consumer = AIOKafkaConsumer(
        topic, **server, group_id=topic, auto_offset_reset="earliest"
    )
    await consumer.start()
    await read(consumer, records)
    await consumer.stop()  # Commits the offsets.
    offsets = await admin.list_consumer_group_offsets(topic)
    committed = {p.partition: o.offset for p, o in offsets.items()}
    expect("committed", committed, {p: records.end(p) for p in range(PARTITIONS)})

    await admin.delete_topics([topic])
    await wait_until_listed(admin, topic, False)
    await admin.close()


async def read(consumer, records):
    records.rewind()
    while not records.all_read():
        polled = await consumer.getmany(timeout_ms=30_000)
        for messages in polled.values() or fail(f"no more records after {records.seen}"):
            for m in messages:
                headers = list(m.headers)
                records.check(Record(m.partition, m.offset, m.timestamp, m.key, m.value, headers))


async def wait_until_listed(admin, topic, expected):
    """Waits until the topic appears in, or disappears from, the topic list."""
    for _ in range(100):
        if (topic in await admin.list_topics()) == expected:
            return
        await asyncio.sleep(0.1)
    fail(f"timed out after 10 s waiting for topic listed = {expected}")


print(aiokafka.__version__, flush=True)
codecs = ["none", "gzip", "snappy", "lz4", "zstd"]
asyncio.run(main(sys.argv[1], sys.argv[2], Records(int(sys.argv[3]), codecs)))
