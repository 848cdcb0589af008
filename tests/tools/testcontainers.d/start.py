"""Starts an image as `confluentinc/cp-kafka`, prints its address, and stops it when stdin closes."""

import sys
from importlib.metadata import version

from testcontainers.community.kafka import KafkaContainer

with KafkaContainer(sys.argv[1]) as kafka:
    print(version("testcontainers"), kafka.get_bootstrap_server(), flush=True)
    sys.stdin.read()
