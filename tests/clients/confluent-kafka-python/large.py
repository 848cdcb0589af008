"""The driver of tests/clients/large-messages, which describes its arguments and its input."""

import random
import sys

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from records import expect, fail

# Above every message, so that only the broker can reject a message. A consumer triples its buffer
# for zstd until the batch fits, and gives up when the buffer would exceed this limit.
CLIENT_LIMIT_BYTES = 200 << 20

bootstrap, topic_prefix = sys.argv[1:]
server = {"bootstrap.servers": bootstrap, "error_cb": fail}


def produce(topic, codec, value):
    """Returns "accepted", "rejected" if the message is too large, or any other error."""
    producer = Producer({**server, "compression.type": codec, "message.max.bytes": CLIENT_LIMIT_BYTES})
    errors = []
    producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error))
    producer.flush()
    [error] = errors
    if error is None:
        return "accepted"
    return "rejected" if error.code() == KafkaError.MSG_SIZE_TOO_LARGE else error


def expect_values(topic, values):
    consumer = Consumer(
        {**server, "group.id": "none", "enable.auto.commit": False, "receive.message.max.bytes": CLIENT_LIMIT_BYTES}
    )
    partition = TopicPartition(topic, 0, 0)
    expect("earliest and latest offset", consumer.get_watermark_offsets(partition), (0, len(values)))
    consumer.assign([partition])
    for value in values:
        message = consumer.poll()
        expect("fetch error", message.error(), None)
        expect("the value is intact", message.value() == value, True)
    consumer.close()


admin = AdminClient(server)
for number, line in enumerate(sys.stdin):
    print(" ", line, end="", flush=True)
    limit, producer_codec, topic_codec, value_bytes, random_bytes, outcome = line.split()
    topic = f"{topic_prefix}-{number}"
    config = {"max.message.bytes": limit, "compression.type": topic_codec}
    admin.create_topics([NewTopic(topic, 1, config=config)])[topic].result()
    value = random.randbytes(int(random_bytes)).ljust(int(value_bytes), b"\0")
    expect("outcome", produce(topic, producer_codec, value), outcome)
    expect_values(topic, [value] if outcome == "accepted" else [])
    admin.delete_topics([topic])[topic].result()
