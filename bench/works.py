"""What the servers are made to do.

Each work yields what it measures, one after the other: a name, and a function that does it and returns figures. The
server's CPU time is divided by `records` among them, and what the disk writes by `bytes`, which the server received."""

import csv
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time
import typing
from functools import partial

from servers import LIBRDKAFKA, LOAD, ROOT, TOOLS, run

KIB = 1024


def load(server, work, topic, partitions, record_bytes=KIB, tls=False, **options):
    """Has our own lean clients do something; an option record_bytes=100 is --record-bytes 100."""
    where = ["--tls", "--bootstrap", server.tls_address] if tls else ["--bootstrap", server.address]
    command = [LOAD, "kafka", work, *where, "--topic", topic, "--partitions", partitions]
    if work in ("produce", "latency"):
        options["record_bytes"] = record_bytes
    for name, value in options.items():
        command += ["--" + name.replace("_", "-"), value]
    # What is timed by itself ends soon, or never; what has a number of records to do takes as long as the server does.
    is_timed = work in ("produce", "latency", "topics") and "records" not in options
    figures = json.loads(run(command, seconds=120 if is_timed else 1800))
    if work == "produce":
        figures["bytes"] = figures["records"] * record_bytes
        figures["mb_per_s"] = figures["records_per_s"] * record_bytes / 1e6
    return figures


def count(number, thing):
    return f"{number:,} {thing}{'' if number == 1 else 's'}"


def produce(server, options):
    send = partial(load, server, "produce", seconds=options.seconds)
    for record_bytes in (100, KIB):
        for partitions in (1, 12, 1000):
            topic = f"produce-{record_bytes}-{partitions}"
            load(server, "topics", topic, partitions)
            for producers in (1, 8, 64):
                name = f"{record_bytes} B, {count(partitions, 'partition')}, {count(producers, 'producer')}"
                # Nothing is left to write from before, and the page cache need not grow: on a virtual machine, memory that
                # it has never had costs more than all that a server does. The floor has one file, which it writes again.
                if server.name != "floor":
                    server.forget_cache()
                yield name, partial(send, topic, partitions, record_bytes, producers=producers)


ONE_CLIENT, ONE_SYNC = "1 record at a time, 1 client", "a write and a sync, without a client"

# How many records of 1 KiB a client has unanswered, and how many clients there are.
SINGLE = {
    ONE_CLIENT: (1, 1),
    "1 record at a time, 16 clients": (1, 16),
    "1 record at a time, 64 clients": (1, 64),
    "16 records at a time, 64 clients": (16, 64),
}


def single(server, options):
    tool = {"redis": redis, "nats": nats}.get(server.name)
    if not tool:
        load(server, "topics", "single", 1)
    send = partial(load, server, "produce", "single", 1, in_flight=1, seconds=options.seconds)
    for name, (records, clients) in SINGLE.items():
        if tool:
            # It takes a number of requests, not a time, so a few tell how many there are to be.
            rate = tool(server, records, clients, 100 * clients)["records_per_s"]
            yield name, partial(tool, server, records, clients, int(rate * options.seconds) + clients)
        else:
            batch_bytes = 0 if records == 1 else 100 + records * (KIB + 14)
            yield name, partial(send, batch_bytes=batch_bytes, producers=clients)
    if server.name == "floor":
        yield ONE_SYNC, partial(sync_alone, server.data / "floor", 1000 * options.seconds)


def sync_alone(path, records):
    """Writes over a file, and syncs each record."""
    with open(path, "r+b", buffering=0) as file:
        began = time.monotonic()
        for _ in range(records):
            file.write(bytes(KIB))
            os.fdatasync(file.fileno())
        return {"records_per_s": records / (time.monotonic() - began)}


def redis(server, records, clients, requests):
    how = f"-p {server.port} -c {clients} -P {records} -n {requests} --csv"
    said = run(f"redis-benchmark {how} XADD single * value {'x' * KIB}")
    row = list(csv.DictReader(said.splitlines()))[-1]
    return of_records(requests, KIB, row["rps"], row["p50_latency_ms"], row["p99_latency_ms"])


def nats(server, records, clients, requests):
    how = "sync" if records == 1 else f"async --batch {records}"
    how += f" single --create --no-progress --timeout 60s --clients {clients} --msgs {requests} --size {KIB}"
    said = run(f"{TOOLS}/bin/nats --server {server.address} bench js pub {how}")
    # With several clients the last lines are about all of them.
    names = (r"stats: ([\d,]+) msgs/sec", r"P50:? ([\d,.]+)us", r"P99:? ([\d,.]+)us")
    rate, p50_us, p99_us = (float(re.findall(name, said)[-1].replace(",", "")) for name in names)
    return of_records(requests, KIB, rate, p50_us / 1000, p99_us / 1000)


def of_records(records, record_bytes, rate, p50_ms, p99_ms):
    """The figures of records that a tool sent."""
    latency = {"p50_us": float(p50_ms) * 1000, "p99_us": float(p99_ms) * 1000}
    return {"records": records, "bytes": records * record_bytes, "records_per_s": float(rate), **latency}


# Kafka's own tools and other clients', with their defaults. Java needs some seconds to get fast.


def tools(server, options):
    for record_bytes, per_second in ((100, 250_000), (KIB, 125_000)):
        records = per_second * options.seconds
        for partitions in (1, 12):
            topic = f"java-{record_bytes}-{partitions}"
            load(server, "topics", topic, partitions)
            name = f"Java produces, {record_bytes} B, {count(partitions, 'partition')}"
            yield name, partial(java_produce, server, topic, record_bytes, records)
    for topic, partitions in (("java-latency", 1), ("librdkafka", 12), ("franz-go", 12)):
        load(server, "topics", topic, partitions)
    what = "1024 B, 12 partitions"
    yield f"Java consumes, {what}", partial(java_consume, server, "java-1024-12", records)
    yield "Java, one record there and back", partial(java_latency, server, 500 * options.seconds)
    yield f"librdkafka produces, {what}", partial(librdkafka_produce, server, records)
    yield f"librdkafka consumes, {what}", partial(librdkafka, server, records, "-G speed -o beginning")
    yield f"franz-go produces, {what}", partial(franz_go, server, "franz-go", f"produce {KIB} {options.seconds}")
    yield f"franz-go consumes, {what}", partial(franz_go, server, "librdkafka", f"consume {records}")


def java(tool, arguments):
    return run(f"java -Xmx1g -cp {ROOT}/target/clients/kafka/lib/* org.apache.kafka.tools.{tool} {arguments}")


def java_produce(server, topic, record_bytes, records):
    what = f"--topic {topic} --num-records {records} --record-size {record_bytes} --throughput -1"
    said = java("ProducerPerformance", f"--bootstrap-server {server.address} {what}").splitlines()[-1]
    found = re.search(r"([\d.]+) records/sec.* (\d+) ms 50th.* (\d+) ms 99th", said)
    return of_records(records, record_bytes, *found.groups())


def java_consume(server, topic, records):
    what = f"--topic {topic} --num-records {records}"
    said = java("ConsumerPerformance", f"--bootstrap-server {server.address} {what}")
    names, values = (line.split(", ") for line in said.splitlines()[-2:])
    return {"records": records, "records_per_s": float(dict(zip(names, values, strict=True))["fetch.nMsg.sec"])}


def java_latency(server, records):
    said = java("EndToEndLatency", f"{server.address} java-latency {records} all {KIB}")
    found = re.search(r"50th = (\d+), 99th = (\d+), 99.9th = (\d+)", said)
    p50, p99, p99_9 = (float(number) * 1000 for number in found.groups())
    return {"records": records, "p50_us": p50, "p99_us": p99, "p99_9_us": p99_9}


def librdkafka_produce(server, records):
    return {**librdkafka(server, records, f"-P -s {KIB} -a -1"), "bytes": records * KIB}


def librdkafka(server, records, how):
    tool = LIBRDKAFKA / "examples/rdkafka_performance"
    said = run(f"{tool} -b {server.address} -t librdkafka -c {records} {how}")
    return {"records": records, "records_per_s": float(re.findall(r"(\d+) msgs/s", said)[-1])}


def franz_go(server, topic, work):
    figures = json.loads(run(f"{ROOT}/target/clients/franz-go/speed {server.address} {topic} {work}"))
    return {**figures, "bytes": figures["records"] * KIB} if work.startswith("produce") else figures


def latency(server, options):
    """Each server at a tenth of what it takes itself; all at the same rate; to one consumer and to many."""
    most = load(server, "produce", "latency", 12, batch_bytes=0, seconds=options.seconds)["records_per_s"]
    one = partial(load, server, "latency", "latency", 12, batch_bytes=0, seconds=options.seconds)
    yield "a tenth of its maximum", partial(one, rate=most / 10)
    yield "1,000 records/s", partial(one, rate=1000)
    for consumers in (1, 32):
        yield (
            f"5,000 records/s in batches of 15 to {count(consumers, 'consumer')}",
            partial(load, server, "latency", "tail", 1, rate=5000, consumers=consumers, seconds=options.seconds),
        )


def follow(server, options):
    load(server, "topics", "follow", 12)
    for consumers in (1, 10, 100):
        send = partial(load, server, "latency", "follow", 12, consumers=consumers, seconds=options.seconds)
        yield count(consumers, "consumer"), send


def many(server, options):
    """Connections, members and topics. The topics come last, since they stay."""
    load(server, "topics", "many", 12)
    send = partial(load, server, "produce", "many", 12, in_flight=1, seconds=options.seconds)
    yield "1,000 connections produce", partial(send, producers=1000)
    if server.name != "floor":
        yield "a group of 3, until each has a record", partial(franz_go, server, "many", "group 3")
        yield "10,000 topics are created", partial(load, server, "topics", "topic", 1, topics=10_000)


def encrypted(server, options):
    """The same with TLS and without."""
    warm(server, options, tls=True)
    for tls, how in ((False, "without TLS"), (True, "with TLS")):
        topic = f"tls-{tls}".lower()
        load(server, "topics", topic, 12)
        for producers in (1, 8):
            send = partial(load, server, "produce", topic, 12, tls=tls, producers=producers, seconds=options.seconds)
            yield f"{count(producers, 'producer')}, {how}", send
        yield f"read again, {how}", partial(load, server, "consume", topic, 12, tls=tls)


def stored(server, options):
    """What many gigabytes take to read, and what a start takes with them."""
    if server.name == "floor":
        yield from sendfile(server, options)
        return
    records = int(options.gigabytes * 1e9 / KIB)
    topic, partitions = "stored", 12
    consume = partial(load, server, "consume", topic, partitions)
    yield "written", partial(load, server, "produce", topic, partitions, producers=8, records=records)
    server.forget_cache()
    yield "read from the disk", consume
    yield "read again from the page cache", consume
    yield "from the page cache, by 4 consumers that each get all", partial(consume, consumers=4)
    yield "from the page cache, while 10,000 records/s are produced", partial(while_producing, server, consume)
    load(server, "produce", "unread", partitions, producers=8, records=records // 2)
    server.forget_cache()
    server.fill_cache()
    yield "from the page cache, what nobody has read before", partial(load, server, "consume", "unread", partitions)
    load(server, "produce", "flood", partitions, producers=8, records=records // 2)
    yield "read right after it was written", partial(load, server, "consume", "flood", partitions)
    yield "stopped, until the first fetch is answered", partial(restart, server, signal.SIGTERM)
    yield "killed, until the first fetch is answered", partial(restart, server, signal.SIGKILL)


def while_producing(server, consume):
    what = "--topic beside --partitions 12 --rate 10000 --seconds 3600"
    command = f"{LOAD} kafka produce --bootstrap {server.address} {what}"
    with subprocess.Popen(command.split(), stdout=subprocess.DEVNULL) as producer:
        try:
            time.sleep(0.5)
            return consume()
        finally:
            producer.terminate()


def restart(server, how, topic="stored", partitions=12):
    server.stop(how)
    server.start()
    return load(server, "first", topic, partitions)


def sendfile(server, options):
    """The floor of reading: the system sends a file through the loopback to whoever throws it away."""
    path = server.data / "sent"
    with open(path, "wb") as file:
        for _ in range(int(options.gigabytes * 1000)):
            file.write(bytes(1_000_000))
    server.forget_cache()
    yield "read from the disk", partial(send, path)
    yield "read again from the page cache", partial(send, path)


def send(path):
    def throw_away():
        with socket.create_connection(listener.getsockname()) as stream:
            room = bytearray(1 << 20)
            while stream.recv_into(room):
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener, open(path, "rb") as file:
        reader = threading.Thread(target=throw_away)
        reader.start()
        stream, _ = listener.accept()
        began = time.monotonic()
        with stream:
            sent = stream.sendfile(file)
        reader.join()
    return {"mb_per_s": sent / 1e6 / (time.monotonic() - began)}


def grow(server, options):
    """Each row has a server of its own."""
    rows = [(1, 1, 0), (100, 1, 0), (10_000, 1, 0), (100, 1000, 0), (100, 1, 1), (100, 1, options.gigabytes)]
    for partitions, connections, gigabytes in dict.fromkeys(rows):
        name = f"{count(partitions, 'partition')}, {count(connections, 'connection')}, {gigabytes:g} GB kept"
        server.start_anew()
        send = partial(load, server, "produce", "grow", partitions)
        load(server, "topics", "grow", partitions)
        if gigabytes:
            send(producers=8, records=int(gigabytes * 1e9 / KIB))
        yield name, partial(send, producers=connections, seconds=options.seconds)
        yield name, partial(cold_start, server, partitions)


def cold_start(server, partitions):
    server.stop(signal.SIGKILL)
    server.forget_cache()
    server.start()
    return {"start_s": load(server, "first", "grow", partitions)["seconds"]}


def far(server, options):
    """bench/far starts brokers and a store of its own. The store's data is in memory, so that its disk has no part in it."""
    said = run([ROOT / "bench/far", 10 * options.seconds, 50, 5], env={"BUILT": "1", "TMPDIR": "/dev/shm"}, seconds=1800)
    for rate, *times_ms in re.findall(r"\| ([\d,]+) \| (\d+) ms \| (\d+) ms \| (\d+) ms \|", said):
        figures = {name: 1000 * int(ms) for name, ms in zip(("p50_us", "p99_us", "aim_us"), times_ms, strict=True)}
        yield f"{rate} records/s at each", figures.copy


def transactions(server, options):
    load(server, "topics", "transactions", 12)
    for records in (10, 1000):
        for producers in (1, 16):
            name = f"{records} records each, {count(producers, 'producer')}"
            send = partial(load, server, "transact", "transactions", 12, seconds=options.seconds)
            yield name, partial(send, records=records, producers=producers)


def compact(server, options):
    """A topic is compacted whose keys have four records each; producers of another one are timed before, and meanwhile."""
    records = int(options.gigabytes * 1e7)
    beside = partial(load, server, "produce", "beside", 12, rate=10_000, batch_bytes=0, seconds=15 * options.seconds)
    write = partial(load, server, "produce", "compacted", 1, record_bytes=64, producers=4)
    yield f"{records:,} records are written", partial(write, records=records, keys=records * 24 // 100)
    yield "producers beside it, before", beside
    yield "it is compacted", partial(compact_beside, server, beside)


def compact_beside(server, beside):
    figures = {}
    producers = threading.Thread(target=lambda: figures.update(beside()))
    producers.start()
    compacted = load(server, "compact", "compacted", 1, pid=server.process.pid, quiet=120)
    producers.join()
    return {**compacted, "p99_us": figures["p99_us"]}


class Work(typing.NamedTuple):
    measure: typing.Callable
    about: str  # In --help, and above its tables.
    figures: tuple  # Those that get a table.
    servers: tuple
    is_long: bool = False  # It is done in the first round only, unless it is asked for by name.


# Those that speak Kafka's protocol; "also" are those that the command line adds.
KAFKAS = ("straum", "kafka", "kafka-synced", "also")
RATE, RATE_MB, STORED, CPU, MEMORY = "records_per_s", "mb_per_s", "stored_per_s", "cpu_s_per_million", "peak_mb"

WORKS = {
    "produce": Work(
        produce,
        "idempotent producers send as much as the server takes, in batches of 16 KiB",
        (RATE, STORED, CPU, "p99_us", MEMORY, "written_per_byte"),
        (*KAFKAS, "floor"),
    ),
    "single": Work(
        single,
        "each record of 1 KiB waits until the one before it is acknowledged",
        (RATE, "p99_us"),
        (*KAFKAS, "redis", "nats", "floor"),
    ),
    "transactions": Work(
        transactions,
        "producers commit one transaction after the other, each a batch of records of 100 B",
        ("transactions_per_s", "p99_us", CPU),
        KAFKAS,
    ),
    "latency": Work(
        latency, "from a producer to waiting consumers, at a steady rate", ("p50_us", "p99_us", "p99_9_us", CPU), KAFKAS
    ),
    "follow": Work(
        follow,
        "consumers get the newest records, all of them each, as fast as a producer sends them",
        (RATE, CPU),
        KAFKAS,
    ),
    "tools": Work(
        tools,
        "the clients of Java, librdkafka and franz-go, whose own work takes most of the time",
        (RATE, CPU, "p50_us"),
        KAFKAS,
    ),
    "many": Work(
        many,
        "a thousand connections, a consumer group, ten thousand topics",
        (RATE, "seconds", MEMORY),
        (*KAFKAS, "floor"),
    ),
    "tls": Work(
        encrypted,
        "records of 1 KiB in batches of 16 KiB, and TLS 1.3 beside the same without",
        (RATE, CPU),
        ("straum", "kafka", "kafka-synced"),
    ),
    "stored": Work(
        stored,
        "gigabytes are written and read again, and the server is started with them",
        (RATE_MB, "seconds", CPU, MEMORY),
        ("straum", "kafka", "also", "floor"),
        is_long=True,
    ),
    "grow": Work(
        grow,
        "records of 1 KiB as partitions, connections and what is kept grow; then a kill, and a start with nothing in the cache",
        (RATE, CPU, MEMORY, "start_s"),
        ("straum",),
        is_long=True,
    ),
    "far": Work(
        far,
        "five brokers on a store whose answers come 50 ms later, at the slowest of them",
        ("p50_us", "p99_us", "aim_us"),
        ("straum",),
        is_long=True,
    ),
    "compact": Work(
        compact,
        "a topic of as many records is compacted, beside producers of another one",
        ("seconds", "cpu_s", "p99_us", MEMORY, "mb_after"),
        ("straum", "kafka", "also"),
        is_long=True,
    ),
}


def warm(server, options, tls=False):
    """Java compiles what runs often, so all get a while to get as fast as they will be."""
    load(server, "produce", "warm", 12, tls=tls, producers=8, seconds=5 * options.seconds)
    load(server, "consume", "warm", 12, tls=tls)
