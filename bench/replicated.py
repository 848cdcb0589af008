"""Benchmarks replicated clusters of three brokers, one at a time.

  kafka            Apache Kafka with three replicas and min.insync.replicas=2, without fsync
  kafka-synced     the same JVMs with log.flush.interval.messages=1
  straum-postgres  --store postgres://, on a primary with a synchronous standby
  straum-journal   --store s3:// --journal postgres://, on the same and MinIO
  straum-bucket    --store s3://; only its ceiling in record batches per second is measured

Takes about 16 minutes. Requires Rust, a JDK with Maven, Go, a C compiler, iproute2, access to
/dev/net/tun, and 20 GB in /var/tmp or $TMPDIR. Installs Kafka, MinIO and Debian's PostgreSQL if
they are missing; $PG_BIN selects another PostgreSQL. With BUILT=1, Straum is not built. Results
and server logs are saved in target/compare."""

import argparse
import concurrent.futures
import contextlib
import datetime
import json
import os
import re
import select
import shlex
import signal
import subprocess
import sys
import time
from functools import partial

import network
import replicated_report
from clusters import MINIO, KafkaCluster, StraumCluster, postgres_bin_dir
from replicated_report import DELAYED, LOOPBACK
from results import format_number
from servers import LOAD, ROOT, STRAUM, WORK_DIR, build, build_straum, describe_environment, run

SERVERS = ("kafka", "kafka-synced", "straum-postgres", "straum-journal", "straum-bucket")
TOPICS = {"latency": 1, "transactions": 1, "java-1": 1, "java-12": 12, "failover": 12}


def parse_arguments():
    parser = argparse.ArgumentParser(
        prog="bench/compare --replicated",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--replicated", action="store_true", help=argparse.SUPPRESS)
    add("--rounds", type=int, default=5, metavar="N", help="number of rounds (default: 5)")
    add("--seconds", type=int, default=2, metavar="N", help="duration of a measurement (default: 2)")
    add("--warm-up", type=int, default=150, metavar="SECONDS", help="duration of Kafka's warm-up (default: 150)")
    add("--servers", type=lambda names: names.split(","), default=SERVERS, metavar="NAME,...", help="(default: all)")
    add("--loopback-only", action="store_true", help="skip the 1 ms network, which needs a network namespace")
    add("--update-docs", action="store_true", help="write the tables to docs/benchmarks.md and bench/RESULTS.md")
    add("--results", nargs="+", metavar="FILE", help="report on saved results; the first file with a server counts")
    options = parser.parse_args()
    if unknown := set(options.servers) - set(SERVERS):
        parser.error(f"unknown server {unknown.pop()}; see --help")
    return options


def install(needs_minio):
    WORK_DIR.mkdir(parents=True, exist_ok=True)
    build_straum()
    build(["bash", "-c", ". tests/lib/common.sh && install_client kafka"])
    if needs_minio and not MINIO.exists():
        build("go install github.com/minio/minio@latest", env={"GOBIN": str(MINIO.parent)})
    postgres_bin_dir()


def describe_run():
    environment = describe_environment(["kafka"])
    for name, binary in (("PostgreSQL", postgres_bin_dir() / "postgres"), ("straum", STRAUM)):
        version = re.search(r"\d+(\.\d+)+", run([binary, "--version"]))[0]
        environment["versions"] = {name: version, **environment["versions"]}
    return environment | {"command": shlex.join(["bench/compare", *sys.argv[1:]])}


class JavaClient:
    """Sends commands to bench/JavaClient.java."""

    process = None

    def call(self, cluster, *command):
        if not self.process:
            with open(WORK_DIR / "java-client.log", "a", encoding="utf-8") as log:
                java = ["java", "-Xmx1g", "-cp", ROOT / "target/clients/kafka/lib/*", ROOT / "bench/JavaClient.java"]
                self.process = subprocess.Popen(java, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
        self.process.stdin.write(f"{','.join(cluster.addresses)} {' '.join(map(str, command))}\n".encode())
        self.process.stdin.flush()
        has_output = select.select([self.process.stdout], [], [], 120)[0]
        response = self.process.stdout.readline().decode().strip() if has_output else ""
        if not response:
            self.close()
        if not response.startswith("{"):
            raise RuntimeError(f"Java client, {command[0]}: {response or 'no response'}")
        return json.loads(response)

    def close(self):
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None


class Benchmark:
    """Measures one cluster."""

    def __init__(self, cluster, java, options, save):
        self.cluster, self.java, self.options, self.save = cluster, partial(java.call, cluster), options, save

    def load(self, subcommand, address, topic, arguments):
        command = [LOAD, "kafka", subcommand, "--bootstrap", address, "--topic", topic]
        return json.loads(run([*command, "--seconds", self.options.seconds, *arguments.split()], timeout_s=120))

    def latency(self, subcommand):
        """straum-load connects to one broker only, so it needs the leader."""
        address = f"127.0.0.1:{self.java('leader', 'latency')['port']}"
        return self.load(subcommand, address, "latency", "--in-flight 1 --batch-bytes 0")

    def cases(self, transactional_producers=1):
        seconds = self.options.seconds
        return {
            "ack": partial(self.latency, "produce"),
            "end-to-end": partial(self.latency, "latency"),
            "transactions": partial(self.java, "transact", "transactions", seconds, transactional_producers),
            "java-1": partial(self.java, "produce", "java-1", seconds),
            "java-12": partial(self.java, "produce", "java-12", seconds),
        }

    def warm_up(self, seconds):
        """Runs all cases at least once. One producer would commit too few transactions to warm up a JVM."""
        self.java("await")
        for topic, partitions in TOPICS.items():
            self.java("create", topic, partitions)
        self.java("await")
        started_at = time.monotonic()
        while True:
            for name, case in self.cases(transactional_producers=16).items():
                try:
                    case()
                except RuntimeError as error:  # Kafka rejects requests while it creates replicas.
                    print(f"warm-up, {name}: {error}", flush=True)
            if (elapsed := time.monotonic() - started_at) >= seconds:
                return {"seconds": elapsed}

    def with_usage(self, case):
        self.cluster.check_alive()
        self.cluster.reset_peak_memory()
        cpu_before_s = self.cluster.cpu_s()
        metrics = case()
        if metrics.get("records"):
            metrics["cpu_s_per_million"] = (self.cluster.cpu_s() - cpu_before_s) * 1e6 / metrics["records"]
        return metrics | {"broker_mb": self.cluster.broker_mb("VmHWM"), "total_mb": self.cluster.total_mb()}

    def run_round(self, number, server):
        for name in [LOOPBACK] if self.options.loopback_only else [LOOPBACK, DELAYED]:
            with network.delayed() if name == DELAYED else contextlib.nullcontext():
                # The writeback of earlier throughput cases would delay the fsyncs of the latency cases.
                run(["sync", "--file-system", self.cluster.data])
                self.save(number, server, name, "round trip", lambda: {"ms": network.round_trip_ms()})
                for case_name, case in self.cases().items():
                    self.save(number, server, name, case_name, partial(self.with_usage, case))

    def recover(self):
        self.cluster.restart_exited_brokers()
        self.java("await")

    def kill_leader(self):
        self.recover()
        process = self.cluster.processes[self.cluster.ports.index(self.java("leader", "failover")["port"])]
        metrics = self.java("kill", "failover", TOPICS["failover"], process.pid)
        process.wait(10)
        return metrics

    def ceiling(self):
        """Floods all three brokers with batches of one small record."""
        self.recover()
        arguments = "--partitions 1000 --producers 8 --batch-bytes 0 --record-bytes 100"

        def flood(address):
            return self.load("produce", address, f"ceiling-{address.partition(':')[2]}", arguments)

        with concurrent.futures.ThreadPoolExecutor() as pool:
            floods = list(pool.map(flood, self.cluster.addresses))
        seconds = max(metrics["records"] / metrics["records_per_s"] for metrics in floods)
        return {"batches_per_s": sum(metrics["records"] for metrics in floods) / seconds}


def run_kafka(java, options, save):
    servers, rounds = [name for name in SERVERS[:2] if name in options.servers], range(1, options.rounds + 1)
    with KafkaCluster("kafka-cluster") as cluster:
        benchmark = Benchmark(cluster, java, options, save)
        save(0, servers[0], LOOPBACK, "warm-up", partial(benchmark.warm_up, options.warm_up))
        for number in rounds:
            # Ends without fsync, for the failover rounds.
            for server in reversed(servers):
                benchmark.java("flush", "latency", 1 if server == "kafka-synced" else 2**63 - 1)
                benchmark.run_round(number, server)
        # A restarted JVM is cold, so this comes last.
        for number in rounds if "kafka" in servers else ():
            save(number, "kafka", LOOPBACK, "kill", benchmark.kill_leader)
    return {}


def run_straum(server, java, options, save):
    has_postgres, rounds = server != "straum-bucket", range(1, options.rounds + 1)
    with StraumCluster(server, STRAUM, has_postgres, server != "straum-postgres") as cluster:
        benchmark = Benchmark(cluster, java, options, save)
        if has_postgres:
            save(0, server, LOOPBACK, "warm-up", partial(benchmark.warm_up, 0))
            for number in rounds:
                benchmark.run_round(number, server)
            for number in rounds:
                save(number, server, LOOPBACK, "kill", benchmark.kill_leader)
        for number in rounds:
            save(number, server, LOOPBACK, "ceiling", benchmark.ceiling)
    return {}


def run_all(options):
    """Measures all servers and returns the path of the results file."""
    path, started_at = WORK_DIR / f"replicated-{datetime.datetime.now():%Y-%m-%dT%H%M%S}.jsonl", time.monotonic()
    path.write_text(json.dumps(describe_run()) + "\n", encoding="utf-8")
    print(f"Saving results in {path}", flush=True)

    def save(number, server, network_name, case, measure):
        """Runs a measurement and saves its metrics. A failure is saved too, and does not stop the run."""
        result = {"round": number, "server": server, "workload": network_name, "name": case}
        try:
            result["metrics"] = measure()
            summary = "  ".join(f"{name} {format_number(value)}" for name, value in result["metrics"].items())
        except Exception as error:
            summary = result["error"] = f"{type(error).__name__}: {error}".replace(f"{STRAUM.parent}/", "")
        with open(path, "a", encoding="utf-8") as file:
            file.write(json.dumps(result) + "\n")
        print(f"{time.monotonic() - started_at:4.0f} s  {number}  {server:16} {network_name:9} {case:13}", summary)
        sys.stdout.flush()

    device = contextlib.nullcontext() if options.loopback_only else network.delay_device()
    with device, contextlib.closing(JavaClient()) as java:
        # Kafka is first, so that its long warm-up also warms up the client's JVM.
        if set(SERVERS[:2]) & set(options.servers):
            save(0, "kafka", LOOPBACK, "cluster", partial(run_kafka, java, options, save))
        for server in SERVERS[2:]:
            if server in options.servers:
                save(0, server, LOOPBACK, "cluster", partial(run_straum, server, java, options, save))
    return path


def main():
    options = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not options.results and network.IN_NAMESPACE not in os.environ:
        install(needs_minio={"straum-journal", "straum-bucket"} & set(options.servers))
        if not options.loopback_only:
            network.enter_namespace()
    replicated_report.print_report(options.results or [run_all(options)], options.update_docs)
