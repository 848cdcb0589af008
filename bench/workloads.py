"""The workloads of bench/compare.

A workload is a generator of cases. A case is a name and a function that runs it and returns a dict
of metrics. The server's CPU time is divided by the metric `records`, and its disk writes by
`bytes`, the amount of data that it received."""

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

from servers import LIBRDKAFKA, LOAD, ROOT, WORK_DIR, run

KIB = 1024


def load(server, subcommand, topic, partitions, record_bytes=KIB, tls=False, **options):
    """Runs `straum-load kafka SUBCOMMAND`. Keywords become options: `in_flight=1` is `--in-flight 1`."""
    connection = ["--tls", "--bootstrap", server.tls_address] if tls else ["--bootstrap", server.address]
    command = [LOAD, "kafka", subcommand, *connection, "--topic", topic, "--partitions", partitions]
    if subcommand in ("produce", "latency"):
        options["record_bytes"] = record_bytes
    for name, value in options.items():
        command += ["--" + name.replace("_", "-"), value]
    # A timed run ends quickly unless it hangs. A run with a record count depends on the server's speed.
    is_timed = subcommand in ("produce", "latency", "topics") and "records" not in options
    metrics = json.loads(run(command, timeout_s=120 if is_timed else 1800))
    if subcommand == "produce":
        metrics["bytes"] = metrics["records"] * record_bytes
        metrics["mb_per_s"] = metrics["records_per_s"] * record_bytes / 1e6
    return metrics


def pluralize(number, noun):
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def produce(server, options):
    send = partial(load, server, "produce", seconds=options.seconds)
    for record_bytes in (100, KIB):
        for partitions in (1, 12, 1000):
            topic = f"produce-{record_bytes}-{partitions}"
            load(server, "topics", topic, partitions)
            for producers in (1, 8, 64):
                name = f"{record_bytes} B, {pluralize(partitions, 'partition')}, {pluralize(producers, 'producer')}"
                # Flush earlier writes and free the page cache: on a virtual machine, first touching new memory
                # costs more than the server's own work. The baseline overwrites a single file.
                if server.name != "baseline":
                    server.evict_page_cache()
                yield name, partial(send, topic, partitions, record_bytes, producers=producers)


ONE_CLIENT, RAW_FSYNC = "1 in flight, 1 client", "Raw write and fsync"

# For each case: the 1 KiB records in flight per client, and the number of clients.
SYNC_PRODUCE_CASES = {
    ONE_CLIENT: (1, 1),
    "1 in flight, 16 clients": (1, 16),
    "1 in flight, 64 clients": (1, 64),
    "16 in flight, 64 clients": (16, 64),
}


def sync_produce(server, options):
    tool = {"redis": redis, "nats": nats}.get(server.name)
    if not tool:
        load(server, "topics", "single", 1)
    send = partial(load, server, "produce", "single", 1, in_flight=1, seconds=options.seconds)
    for name, (records, client_count) in SYNC_PRODUCE_CASES.items():
        if tool:
            # These tools take a request count instead of a duration, so calibrate with a short run.
            rate = tool(server, records, client_count, 100 * client_count)["records_per_s"]
            yield name, partial(tool, server, records, client_count, int(rate * options.seconds) + client_count)
        else:
            batch_bytes = 0 if records == 1 else 100 + records * (KIB + 14)
            yield name, partial(send, batch_bytes=batch_bytes, producers=client_count)
    if server.name == "baseline":
        yield RAW_FSYNC, partial(raw_fsync, server.data / "baseline", 1000 * options.seconds)


def raw_fsync(path, records):
    """Overwrites a file, with an fsync after each record."""
    with open(path, "r+b", buffering=0) as file:
        started_at = time.monotonic()
        for _ in range(records):
            file.write(bytes(KIB))
            os.fdatasync(file.fileno())
        return {"records_per_s": records / (time.monotonic() - started_at)}


def redis(server, records, client_count, requests):
    arguments = f"-p {server.port} -c {client_count} -P {records} -n {requests} --csv"
    output = run(f"redis-benchmark {arguments} XADD single * value {'x' * KIB}")
    row = list(csv.DictReader(output.splitlines()))[-1]
    return producer_metrics(requests, KIB, row["rps"], row["p50_latency_ms"], row["p99_latency_ms"])


def nats(server, records, client_count, requests):
    arguments = "sync" if records == 1 else f"async --batch {records}"
    arguments += f" single --create --no-progress --timeout 60s --clients {client_count} --msgs {requests} --size {KIB}"
    output = run(f"{WORK_DIR}/bin/nats --server {server.address} bench js pub {arguments}")
    # With several clients, the last lines hold the aggregate.
    names = (r"stats: ([\d,]+) msgs/sec", r"P50:? ([\d,.]+)us", r"P99:? ([\d,.]+)us")
    rate, p50_us, p99_us = (float(re.findall(name, output)[-1].replace(",", "")) for name in names)
    return producer_metrics(requests, KIB, rate, p50_us / 1000, p99_us / 1000)


def producer_metrics(records, record_bytes, rate, p50_ms, p99_ms):
    """Converts the output of a third-party producer to metrics."""
    latency = {"p50_us": float(p50_ms) * 1000, "p99_us": float(p99_ms) * 1000}
    return {"records": records, "bytes": records * record_bytes, "records_per_s": float(rate), **latency}


def clients(server, options):
    """Runs third-party clients with their defaults. The JVM needs a few seconds to warm up."""
    for record_bytes, per_second in ((100, 250_000), (KIB, 125_000)):
        records = per_second * options.seconds
        for partitions in (1, 12):
            topic = f"java-{record_bytes}-{partitions}"
            load(server, "topics", topic, partitions)
            name = f"Java producer, {record_bytes} B, {pluralize(partitions, 'partition')}"
            yield name, partial(java_produce, server, topic, record_bytes, records)
    for topic, partitions in (("java-latency", 1), ("librdkafka", 12), ("franz-go", 12)):
        load(server, "topics", topic, partitions)
    shape = "1024 B, 12 partitions"
    yield f"Java consumer, {shape}", partial(java_consume, server, "java-1024-12", records)
    yield "Java end-to-end latency", partial(java_latency, server, 500 * options.seconds)
    yield f"librdkafka producer, {shape}", partial(librdkafka_produce, server, records)
    yield f"librdkafka consumer, {shape}", partial(librdkafka, server, records, "-G speed -o beginning")
    yield f"franz-go producer, {shape}", partial(franz_go, server, "franz-go", f"produce {KIB} {options.seconds}")
    yield f"franz-go consumer, {shape}", partial(franz_go, server, "librdkafka", f"consume {records}")


def java(tool, arguments):
    return run(f"java -Xmx1g -cp {ROOT}/target/clients/kafka/lib/* org.apache.kafka.tools.{tool} {arguments}")


def java_produce(server, topic, record_bytes, records):
    arguments = f"--topic {topic} --num-records {records} --record-size {record_bytes} --throughput -1"
    output = java("ProducerPerformance", f"--bootstrap-server {server.address} {arguments}").splitlines()[-1]
    match = re.search(r"([\d.]+) records/sec.* (\d+) ms 50th.* (\d+) ms 99th", output)
    return producer_metrics(records, record_bytes, *match.groups())


def java_consume(server, topic, records):
    arguments = f"--topic {topic} --num-records {records}"
    output = java("ConsumerPerformance", f"--bootstrap-server {server.address} {arguments}")
    names, values = (line.split(", ") for line in output.splitlines()[-2:])
    return {"records": records, "records_per_s": float(dict(zip(names, values, strict=True))["fetch.nMsg.sec"])}


def java_latency(server, records):
    output = java("EndToEndLatency", f"{server.address} java-latency {records} all {KIB}")
    match = re.search(r"50th = (\d+), 99th = (\d+), 99.9th = (\d+)", output)
    p50, p99, p99_9 = (float(number) * 1000 for number in match.groups())
    return {"records": records, "p50_us": p50, "p99_us": p99, "p99_9_us": p99_9}


def librdkafka_produce(server, records):
    return {**librdkafka(server, records, f"-P -s {KIB} -a -1"), "bytes": records * KIB}


def librdkafka(server, records, arguments):
    tool = LIBRDKAFKA / "examples/rdkafka_performance"
    output = run(f"{tool} -b {server.address} -t librdkafka -c {records} {arguments}")
    return {"records": records, "records_per_s": float(re.findall(r"(\d+) msgs/s", output)[-1])}


def franz_go(server, topic, arguments):
    metrics = json.loads(run(f"{ROOT}/target/clients/franz-go/speed {server.address} {topic} {arguments}"))
    return {**metrics, "bytes": metrics["records"] * KIB} if arguments.startswith("produce") else metrics


def latency(server, options):
    """Measures at 10% of each server's maximum throughput, at a fixed rate, and with fan-out."""
    max_rate = load(server, "produce", "latency", 12, batch_bytes=0, seconds=options.seconds)["records_per_s"]
    measure = partial(load, server, "latency", "latency", 12, batch_bytes=0, seconds=options.seconds)
    yield "10% of maximum throughput", partial(measure, rate=max_rate / 10)
    yield "1,000 records/s", partial(measure, rate=1000)
    for consumers in (1, 32):
        yield (
            f"5,000 records/s, batches of 15, {pluralize(consumers, 'consumer')}",
            partial(load, server, "latency", "tail", 1, rate=5000, consumers=consumers, seconds=options.seconds),
        )


def fanout(server, options):
    load(server, "topics", "follow", 12)
    tail = partial(load, server, "latency", "follow", 12)
    # The general warm-up has no waiting consumers. Without this one, Kafka can lose half its rate or more.
    tail(consumers=10, seconds=15 * options.seconds)
    for consumers in (1, 10, 100):
        yield pluralize(consumers, "consumer"), partial(tail, consumers=consumers, seconds=options.seconds)


def scale(server, options):
    """Measures many connections, a group and many topics. Topics are last because they are not deleted."""
    load(server, "topics", "many", 12)
    send = partial(load, server, "produce", "many", 12, in_flight=1, seconds=options.seconds)
    yield "1,000 producer connections", partial(send, producers=1000)
    if server.name != "baseline":
        yield "Start of a 3-member group", partial(franz_go, server, "many", "group 3")
        yield "Create 10,000 topics", partial(load, server, "topics", "topic", 1, topics=10_000)


def tls_overhead(server, options):
    """Runs the same cases with and without TLS."""
    warm_up(server, options, tls=True)
    for tls, label in ((False, "without TLS"), (True, "with TLS")):
        topic = f"tls-{tls}".lower()
        load(server, "topics", topic, 12)
        for producers in (1, 8):
            send = partial(load, server, "produce", topic, 12, tls=tls, producers=producers, seconds=options.seconds)
            yield f"{pluralize(producers, 'producer')}, {label}", send
        yield f"Consume, {label}", partial(load, server, "consume", topic, 12, tls=tls)


def storage(server, options):
    """Measures read throughput and restart time with gigabytes of data."""
    if server.name == "baseline":
        yield from sendfile_baseline(server, options)
        return
    records = int(options.gigabytes * 1e9 / KIB)
    topic, partitions = "stored", 12
    consume = partial(load, server, "consume", topic, partitions)
    yield "Write", partial(load, server, "produce", topic, partitions, producers=8, records=records)
    server.evict_page_cache()
    yield "Disk read", consume
    yield "Page cache read", consume
    yield "Page cache, 4 consumers", partial(consume, consumers=4)
    yield "Page cache, producing 10,000 records/s", partial(consume_while_producing, server, consume)
    load(server, "produce", "unread", partitions, producers=8, records=records // 2)
    server.evict_page_cache()
    server.fill_page_cache()
    yield "Page cache, first read", partial(load, server, "consume", "unread", partitions)
    load(server, "produce", "flood", partitions, producers=8, records=records // 2)
    yield "Read after write", partial(load, server, "consume", "flood", partitions)
    yield "SIGTERM, restart to first fetch", partial(restart, server, signal.SIGTERM)
    yield "SIGKILL, restart to first fetch", partial(restart, server, signal.SIGKILL)


def consume_while_producing(server, consume):
    arguments = "--topic background --partitions 12 --rate 10000 --seconds 3600"
    command = f"{LOAD} kafka produce --bootstrap {server.address} {arguments}"
    with subprocess.Popen(command.split(), stdout=subprocess.DEVNULL) as producer:
        try:
            time.sleep(0.5)
            return consume()
        finally:
            producer.terminate()


def restart(server, signal_number, topic="stored", partitions=12):
    server.stop(signal_number)
    server.start()
    return load(server, "startup", topic, partitions)


def sendfile_baseline(server, options):
    """Measures the read baseline: `sendfile` over loopback to a reader that discards the data."""
    path = server.data / "sent"
    with open(path, "wb") as file:
        for _ in range(int(options.gigabytes * 1000)):
            file.write(bytes(1_000_000))
    server.evict_page_cache()
    yield "Disk read", partial(send_file, path)
    yield "Page cache read", partial(send_file, path)


def send_file(path):
    def discard():
        with socket.create_connection(listener.getsockname()) as stream:
            buffer = bytearray(1 << 20)
            while stream.recv_into(buffer):
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener, open(path, "rb") as file:
        reader = threading.Thread(target=discard)
        reader.start()
        stream, _ = listener.accept()
        started_at = time.monotonic()
        with stream:
            sent = stream.sendfile(file)
        reader.join()
    return {"mb_per_s": sent / 1e6 / (time.monotonic() - started_at)}


def growth(server, options):
    """Runs each case on a fresh server."""
    rows = [(1, 1, 0), (100, 1, 0), (10_000, 1, 0), (100, 1000, 0), (100, 1, 1), (100, 1, options.gigabytes)]
    for partitions, connections, gigabytes in dict.fromkeys(rows):
        name = f"{pluralize(partitions, 'partition')}, {pluralize(connections, 'connection')}, {gigabytes:g} GB"
        server.restart_empty()
        send = partial(load, server, "produce", "grow", partitions)
        load(server, "topics", "grow", partitions)
        if gigabytes:
            send(producers=8, records=int(gigabytes * 1e9 / KIB))
        yield name, partial(send, producers=connections, seconds=options.seconds)
        yield name, partial(cold_start, server, partitions)


def cold_start(server, partitions):
    server.stop(signal.SIGKILL)
    server.evict_page_cache()
    server.start()
    return {"start_s": load(server, "startup", "grow", partitions)["seconds"]}


def object_storage(server, options):
    """Runs a script that starts its own brokers and MinIO. The bucket is in tmpfs to exclude the disk."""
    command = [ROOT / "bench/object-storage-latency", 10 * options.seconds, 50, 5]
    output = run(command, env={"BUILT": "1", "TMPDIR": "/dev/shm"}, timeout_s=1800)
    for rate, *times_ms in re.findall(r"\| ([\d,]+) \| (\d+) ms \| (\d+) ms \| (\d+) ms \|", output):
        metrics = {name: 1000 * int(ms) for name, ms in zip(("p50_us", "p99_us", "target_us"), times_ms, strict=True)}
        yield f"{rate} records/s per broker", metrics.copy


def transactions(server, options):
    load(server, "topics", "transactions", 12)
    for records in (10, 1000):
        for producers in (1, 16):
            name = f"{records} records per transaction, {pluralize(producers, 'producer')}"
            send = partial(load, server, "transact", "transactions", 12, seconds=options.seconds)
            yield name, partial(send, records=records, producers=producers)


def compact(server, options):
    """Compacts a topic with about four records per key, and times another topic's producers meanwhile."""
    records = int(options.gigabytes * 1e7)
    seconds = 15 * options.seconds
    background = partial(load, server, "produce", "background", 12, rate=10_000, batch_bytes=0, seconds=seconds)
    write = partial(load, server, "produce", "compacted", 1, record_bytes=64, producers=4)
    yield f"Write {records:,} records", partial(write, records=records, keys=records * 24 // 100)
    yield "Produce before compaction", background
    yield "Produce during compaction", partial(compact_under_load, server, background)


def compact_under_load(server, background):
    metrics = {}
    producers = threading.Thread(target=lambda: metrics.update(background()))
    producers.start()
    compacted = load(server, "compact", "compacted", 1, pid=server.process.pid, idle_seconds=120)
    producers.join()
    return {**compacted, "p99_us": metrics["p99_us"]}


class Workload(typing.NamedTuple):
    cases: typing.Callable
    title: str  # The heading of its tables.
    description: str  # Shown in --help and above its tables.
    metrics: tuple  # The metrics to report.
    servers: tuple
    is_long: bool = False  # Runs only in the first round, unless it is named on the command line.


# The Kafka-compatible servers. "extra" stands for those added with --extra-server.
KAFKA_SERVERS = ("straum", "kafka", "kafka-synced", "extra")
RATE, RATE_MB, DURABLE_RATE = "records_per_s", "mb_per_s", "durable_per_s"
CPU, MEMORY = "cpu_s_per_million", "peak_mb"

WORKLOADS = {
    "produce": Workload(
        produce,
        "Produce throughput",
        "Unthrottled idempotent producers send 16 KiB batches.",
        (RATE, DURABLE_RATE, CPU, "p99_us", MEMORY, "written_per_byte"),
        (*KAFKA_SERVERS, "baseline"),
    ),
    "sync-produce": Workload(
        sync_produce,
        "Synchronous produce",
        "Clients send 1 KiB records and wait for each acknowledgment.",
        (RATE, "p99_us"),
        (*KAFKA_SERVERS, "redis", "nats", "baseline"),
    ),
    "transactions": Workload(
        transactions,
        "Transactions",
        "Producers commit consecutive transactions, each one batch of 100 B records.",
        ("transactions_per_s", "p99_us", CPU),
        KAFKA_SERVERS,
    ),
    "latency": Workload(
        latency,
        "End-to-end latency",
        "Time from producer to waiting consumers, at a steady rate.",
        ("p50_us", "p99_us", "p99_9_us", CPU),
        KAFKA_SERVERS,
    ),
    "fanout": Workload(
        fanout,
        "Consumer fan-out",
        "Every consumer tails all records of an unthrottled producer.",
        (RATE, CPU),
        KAFKA_SERVERS,
    ),
    "clients": Workload(
        clients,
        "Client libraries",
        "Java, librdkafka and franz-go clients, whose own work dominates.",
        (RATE, CPU, "p50_us"),
        KAFKA_SERVERS,
    ),
    "scale": Workload(
        scale,
        "Connections, groups and topics",
        "Measures many connections, many topics, and the time until each group member has a record.",
        (RATE, "seconds", MEMORY),
        (*KAFKA_SERVERS, "baseline"),
    ),
    "tls": Workload(
        tls_overhead,
        "TLS",
        "1 KiB records in 16 KiB batches, with and without TLS 1.3.",
        (RATE, CPU),
        ("straum", "kafka", "kafka-synced"),
    ),
    "storage": Workload(
        storage,
        "Historical reads and restart",
        "Writes gigabytes, reads them back and restarts the server.",
        (RATE_MB, "seconds", CPU, MEMORY),
        ("straum", "kafka", "extra", "baseline"),
        is_long=True,
    ),
    "growth": Workload(
        growth,
        "Growth",
        "Produces 1 KiB records, then restarts after SIGKILL with a cold page cache.",
        (RATE, CPU, MEMORY, "start_s"),
        ("straum",),
        is_long=True,
    ),
    "object-storage": Workload(
        object_storage,
        "Object storage latency",
        "The slowest of five brokers, on MinIO with 50 ms of injected latency.",
        ("p50_us", "p99_us", "target_us"),
        ("straum",),
        is_long=True,
    ),
    "compact": Workload(
        compact,
        "Compaction",
        "Compacts a topic while producers write to another.",
        ("seconds", "cpu_s", "p99_us", MEMORY, "mb_after"),
        ("straum", "kafka", "extra"),
        is_long=True,
    ),
}


def warm_up(server, options, tls=False):
    """Warms up the JVM's JIT compiler. Every Kafka-compatible server gets the same load."""
    load(server, "produce", "warm-up", 12, tls=tls, producers=8, seconds=5 * options.seconds)
    load(server, "consume", "warm-up", 12, tls=tls)
