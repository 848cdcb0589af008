"""Hand-encoded requests that current clients cannot be made to send, such as unusual batches."""

import socket
import struct
import time

import google_crc32c


def string(text):
    return struct.pack(">h", len(text)) + text.encode()


def zigzag(number):
    number, out = number << 1 if number >= 0 else (-number << 1) - 1, bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes([*out, number])


def batch(count=1, timestamp=None, max_timestamp=None, codec=0, compress=bytes):
    """Builds a batch of `count` records. `timestamp` is in ms and defaults to now; `max_timestamp`
    overrides the header field.
    """
    timestamp = int(time.time() * 1000) if timestamp is None else timestamp
    records = b""
    for n in range(count):
        record = b"\0" + zigzag(0) + zigzag(n) + zigzag(1) + b"k" + zigzag(1) + b"v" + zigzag(0)
        records += zigzag(len(record)) + record
    max_timestamp = timestamp if max_timestamp is None else max_timestamp
    crc_covered = struct.pack(">hiqqqhii", codec, count - 1, timestamp, max_timestamp, -1, -1, -1, count) + compress(records)
    return struct.pack(">qiibI", 0, 9 + len(crc_covered), -1, 2, google_crc32c.value(crc_covered)) + crc_covered


class Connection:
    def __init__(self, bootstrap):
        host, port = bootstrap.rsplit(":", 1)
        self.stream = socket.create_connection((host, int(port)), timeout=30).makefile("rwb")

    def send(self, key, version, body):
        request = struct.pack(">hhi", key, version, 0) + string("conformance") + body
        self.stream.write(struct.pack(">i", len(request)) + request)
        self.stream.flush()
        (size,) = struct.unpack(">i", self.stream.read(4))
        return self.stream.read(size)[4:]

    def produce(self, topic, records):
        """Produces a batch to partition 0. Returns the error code."""
        head = struct.pack(">hhii", -1, -1, 30_000, 1) + string(topic)
        response = self.send(0, 7, head + struct.pack(">iii", 1, 0, len(records)) + records)
        return struct.unpack_from(">h", response, 14 + len(topic))[0]

    def fetch(self, topic):
        """Returns the codec and the max timestamp of the first batch in partition 0."""
        head = struct.pack(">iiiibi", -1, 5_000, 1, 1 << 20, 0, 1) + string(topic)
        response = self.send(1, 4, head + struct.pack(">iiqi", 1, 0, 0, 1 << 20))
        first = response[response.index(string(topic)) + len(topic) + 2 + 34 :]
        return struct.unpack_from(">h", first, 21)[0] & 7, struct.unpack_from(">q", first, 35)[0]

    def commit(self, group, topic, offset):
        """Commits an offset for partition 0 without joining the group. Returns the error code."""
        head = string(group) + struct.pack(">i", -1) + string("") + struct.pack(">qi", -1, 1) + string(topic)
        return struct.unpack(">h", self.send(8, 2, head + struct.pack(">iiqh", 1, 0, offset, -1))[-2:])[0]

    def join(self, group, topics):
        """Joins a group as a new member subscribed to `topics`. Returns the error code."""
        subscription = struct.pack(">hi", 0, len(topics)) + b"".join(map(string, topics)) + struct.pack(">i", -1)
        head = string(group) + struct.pack(">ii", 10_000, 10_000) + string("") + string("consumer")
        protocol = struct.pack(">i", 1) + string("range") + struct.pack(">i", len(subscription)) + subscription
        return struct.unpack_from(">h", self.send(11, 2, head + protocol), 4)[0]
