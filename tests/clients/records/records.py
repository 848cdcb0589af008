"""The numbered records that every client produces and verifies. tests/README.md specifies them."""

import sys
import time
from typing import NamedTuple

PARTITIONS = 3


class Record(NamedTuple):
    partition: int
    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes]]


class Records:
    """The full set of records, divided equally among the codecs."""

    def __init__(self, count, codecs):
        self.codecs = codecs
        self.share = count // len(codecs)
        self.count = self.share * len(codecs)
        self.start = int(time.time() * 1000) - self.count
        self.rewind()

    def for_codec(self, codec):
        first = self.codecs.index(codec) * self.share
        return (self[n] for n in range(first, first + self.share))

    def __getitem__(self, n):
        codec = self.codecs[n // self.share]
        return Record(
            partition=n % PARTITIONS,
            offset=n // PARTITIONS,
            timestamp=self.start + n,
            key=b"%d" % n if n % 2 == 0 else None,
            value=value(n),
            headers=[] if codec == "none" else [("codec", codec.encode())],
        )

    def end(self, partition):
        """Returns the partition's end offset."""
        return (self.count - partition + PARTITIONS - 1) // PARTITIONS

    def rewind(self):
        """Resets the read position of every partition."""
        self.seen = [0] * PARTITIONS

    def check(self, actual):
        """Checks that a consumed record is the next one expected in its partition."""
        expected = self[self.seen[actual.partition] * PARTITIONS + actual.partition]
        if actual != expected:
            fail(f"\ngot      {str(actual):.300}\nexpected {str(expected):.300}")
        self.seen[actual.partition] += 1

    def all_read(self):
        return sum(self.seen) == self.count


def value(n):
    if n % 10 == 4:
        return None
    if n % 10 == 7:
        return b""
    if n % 1000 == 500:
        size = 100_000
    elif n % 100 == 50:
        size = 10_000
    elif n % 10 == 5:
        size = 1_000
    else:
        size = 100
    text = b"%d " % n
    return (text * (size // len(text) + 1))[:size]


def show(offset, timestamp, key, value, headers):
    """Prints a record in the format of the `read` drivers. Returns whether more follow."""
    key, value = ("NULL" if field is None else field.decode() for field in (key, value))
    print(offset, timestamp, key, value, *(f"{name}={field.decode()}" for name, field in headers), sep="|")
    return key != "end"


def read_backlog():
    """Yields the key and the value of each line on the stdin of a `backlog` driver."""
    return (line.split() for line in sys.stdin.buffer)


def show_backlog(partition, key, value):
    """Prints a record in the format of the `backlog` drivers."""
    sys.stdout.buffer.write(b"%d %s %s\n" % (partition, key, value))


def expect(label, actual, expected):
    if actual != expected:
        fail(f"{label}: expected {expected}, got {actual}")


def eventually(label, condition):
    """Waits up to 10 s for a change that the broker may apply after it has responded."""
    for _ in range(100):
        if condition():
            return
        time.sleep(0.1)
    fail(f"timed out after 10 s waiting until {label}")


def fail(message):
    sys.exit(f"FAILED: {message}")
