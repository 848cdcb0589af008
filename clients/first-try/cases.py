"""Arguments: BOOTSTRAP [CASE ...]. Each case is a function that returns the broker's answer. `right` is Apache Kafka's."""

import sys
import time

import sentry_kafka_schemas as sentry
import zstandard
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic, ResourceType
from wire import Wire, batch

bootstrap, *chosen = sys.argv[1:]
run = int(time.time())  # In the names of topics and groups, since a broker may be asked again.
admin = AdminClient({"bootstrap.servers": bootstrap})
wire = Wire(bootstrap)
DAY = 86_400_000
cases = {}


def right(answer):
    return lambda case: cases.update({case.__name__: (case, answer)})


def error_of(future):
    try:
        future.result()
    except KafkaException as error:
        return f"{error.args[0].name()}: {error.args[0].str()}"


def create(topic, **config):
    """Why the topic was refused, or None."""
    config = {name.replace("_", "."): str(value) for name, value in config.items()}
    return error_of(admin.create_topics([NewTopic(f"{topic}-{run}", 1, 1, config=config)])[f"{topic}-{run}"])


def refused(topics):
    """Why topics were refused, of {name: configurations}."""
    errors = {topic: create(topic, **config) for topic, config in topics.items()}
    return {topic: error for topic, error in errors.items() if error}


def produce(topic, **how):
    """The error code. Apache Kafka may need a moment until it knows a new topic, so we ask again, as producers do."""
    end = time.time() + 10
    while (code := wire.produce(f"{topic}-{run}", batch(**how))) in (3, 6) and time.time() < end:
        time.sleep(0.1)
    return code


def send(topic):
    """What a producer hears that lets the broker create the topic."""
    errors = []
    producer = Producer({"bootstrap.servers": bootstrap, "message.timeout.ms": 10_000})
    producer.produce(f"{topic}-{run}", b"x", on_delivery=lambda error, _: errors.append(error and error.name()))
    producer.flush()
    return errors


def consumer(group, **config):
    config = {name.replace("_", "."): value for name, value in config.items()}
    return Consumer({"bootstrap.servers": bootstrap, "group.id": f"{group}-{run}", "auto.offset.reset": "earliest"} | config)


def partition(topic, offset=-1):
    return TopicPartition(f"{topic}-{run}", 0, offset)


def configs(kind, name):
    resource = ConfigResource(kind, name)
    return {name: entry.value for name, entry in admin.describe_configs([resource])[resource].result().items()}


@right({"uncompressed": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4})
def compression_type():
    def stored(codec):
        sent = {"codec": 4, "compress": zstandard.compress}
        return create(codec, compression_type=codec) or produce(codec, **sent) or wire.fetch(f"{codec}-{run}")[0]

    return {codec: stored(codec) for codec in ["uncompressed", "gzip", "snappy", "lz4", "zstd"]}


@right((None, [None]))
def internal_names():
    return create("__debezium-heartbeat.shop"), send("__debezium-heartbeat.crm")


@right({})
def topic_settings():
    """A tool copies all configurations of a topic, as MirrorMaker does."""
    create("source")
    found = configs(ResourceType.TOPIC, f"source-{run}")
    wanted = ["flush.messages", "flush.ms", "index.interval.bytes", "max.compaction.lag.ms", "message.timestamp.after.max.ms",
              "message.timestamp.before.max.ms", "min.cleanable.dirty.ratio", "min.insync.replicas", "preallocate",
              "segment.index.bytes", "segment.jitter.ms", "unclean.leader.election.enable"]
    missing = {name: "is missing" for name in wanted if name not in found}
    return missing | refused({f"with-{name}": {name: value} for name, value in found.items() if value is not None})


@right("604800000")
def default_retention():
    send("logs")
    return configs(ResourceType.TOPIC, f"logs-{run}")["retention.ms"]


@right([])
def broker_settings():
    """Those that are missing."""
    found = configs(ResourceType.BROKER, str(next(iter(admin.list_topics(timeout=10).brokers))))
    wanted = ["default.replication.factor", "offsets.topic.replication.factor", "num.partitions", "message.max.bytes",
              "auto.create.topics.enable", "log.retention.ms", "advertised.listeners"]
    return [name for name in wanted if name not in found]


@right((["STABLE"], "UNKNOWN_MEMBER_ID"))
def living_group():
    create("living")
    member = consumer("living", group_protocol="consumer")
    member.subscribe([f"living-{run}"])
    while not member.assignment():
        member.poll(0.5)
    states = [group.state.name for group in admin.list_consumer_groups().result().valid if group.group_id == f"living-{run}"]
    reset = ConsumerGroupTopicPartitions(f"living-{run}", [partition("living", 0)])
    (found,) = admin.alter_consumer_group_offsets([reset])[f"living-{run}"].result().topic_partitions
    member.close()
    return states, found.error and found.error.name()


@right((2, 3000))
def latest_time_in_header():
    """Old versions of sarama leave it at -1."""
    create("sarama", retention_ms=-1)
    for at in [3000, 1000, 4000]:
        produce("sarama", at=at, latest=-1)
    return consumer("sarama").offsets_for_times([partition("sarama", 3500)], timeout=10)[0].offset, wire.fetch(f"sarama-{run}")[1]


@right(("POLICY_VIOLATION", (0, 1)))
def clear_compacted():
    create("registry", cleanup_policy="compact")
    produce("registry")
    error = error_of(admin.delete_records([partition("registry")])[partition("registry")]) or ""
    return error.split(":")[0], consumer("registry").get_watermark_offsets(partition("registry"))


@right((None, 0))
def future_times():
    """Microseconds where milliseconds belong."""
    return create("future", message_timestamp_type="LogAppendTime"), produce("future", at=time.time_ns() // 1000)


@right((None, 0))
def clock_behind():
    """The broker's clock is three hours behind the producer's."""
    return create("behind", message_timestamp_after_max_ms=DAY), produce("behind", at=int(time.time() * 1000) + DAY // 8)


@right(100)
def old_records():
    """Apache Kafka looks for old records every five minutes. If it does so just now, the second try counts."""
    return left_of("history") or left_of("history-again")


def left_of(topic):
    """How many of 100 records are there after a while that are older than the topic keeps them."""
    create(topic, retention_ms=7 * DAY)
    produce(topic, count=100, at=int(time.time() * 1000) - 30 * DAY)
    time.sleep(25)  # A broker that spares nothing has removed them by then.
    return read(topic)


def read(topic):
    reader = consumer(topic)
    reader.assign([partition(topic, 0)])
    count = len(reader.consume(100, timeout=10))
    reader.close()
    return count


@right((0, -2))
def lag_after_reset():
    """A tool commits -2, "the beginning". Tests of straum look at the lag."""
    create("reset")
    code = wire.commit(f"reset-{run}", f"reset-{run}", -2)
    return code, consumer("reset").committed([partition("reset")], timeout=10)[0].offset


@right((0, 100))
def two_zstd_frames():
    create("frames")
    frames = lambda records: zstandard.compress(records[:200]) + zstandard.compress(records[200:])
    return produce("frames", count=100, codec=4, compress=frames), read("frames")


@right(0)
def thousands_of_topics():
    return wire.join(f"thousands-{run}", [f"tenant-{n:05}.orders-of-the-eastern-warehouse" for n in range(6000)])


@right((3, False))
def deleted_topic():
    """A producer that still knows the topic does not bring it back."""
    return wire.produce(f"deleted-{run}", batch()), f"deleted-{run}" in admin.list_topics(timeout=10).topics


@right({})
def sentry_topics():
    return refused({topic: sentry.get_topic(topic)["topic_creation_config"] for topic in sentry.list_topics()})


wrong = 0
for name in chosen or cases:
    case, expected = cases[name]
    try:
        answer = case()
    except Exception as error:  # It is an answer, too, and the other cases go on.
        answer = repr(error)
    wrong += answer != expected
    print(f"{name:24}{'right' if answer == expected else 'WRONG'}  {answer}", flush=True)
mine = [topic for topic in admin.list_topics(timeout=10).topics if topic.endswith(f"-{run}")]
for deleted in admin.delete_topics(mine).values():
    deleted.result()
sys.exit(wrong > 0)
