"""Doubles each number in a topic into another topic until SIGTERM. Arguments: BOOTSTRAP FROM TO."""
import signal
import sys

from arroyo import Topic
from arroyo.backends.kafka import (
    KafkaConsumer,
    KafkaPayload,
    KafkaProducer,
    build_kafka_configuration,
    build_kafka_consumer_configuration,
)
from arroyo.processing import StreamProcessor
from arroyo.processing.strategies import CommitOffsets, Produce, ProcessingStrategyFactory, RunTask

bootstrap, source, target = sys.argv[1:]


def double(message):
    return KafkaPayload(None, b"%d" % (int(message.payload.value) * 2), [])


class Doubling(ProcessingStrategyFactory):
    def create_with_partitions(self, commit, partitions):
        return RunTask(double, Produce(producer, Topic(target), CommitOffsets(commit)))


producer = KafkaProducer(build_kafka_configuration({}, bootstrap_servers=[bootstrap]))
consumer = KafkaConsumer(build_kafka_consumer_configuration({}, bootstrap_servers=[bootstrap], group_id=source))
processor = StreamProcessor(consumer, Topic(source), Doubling())
signal.signal(signal.SIGTERM, lambda *_: processor.signal_shutdown())
processor.run()
producer.close().result()
