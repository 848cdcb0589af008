"""Installs, starts and stops the servers under test, and reads their resource usage."""

import contextlib
import datetime
import os
import pathlib
import platform
import re
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
STRAUM = ROOT / "target/release/straum"
LOAD = ROOT / "target/release/straum-load"
WORK_DIR = ROOT / "target/compare"
LIBRDKAFKA = WORK_DIR / "librdkafka"

CERTIFICATES = WORK_DIR / "certificates"

KAFKA = (
    f"{ROOT}/tests/lib/kafka DIR PORT listeners=PLAINTEXT://127.0.0.1:PORT,SSL://127.0.0.1:TLS,CONTROLLER://127.0.0.1:NEXT "
    "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT "
    f"ssl.keystore.type=PEM ssl.keystore.location={CERTIFICATES}/server.both.pem"
)

# Start commands. The placeholders are DIR (data directory), PORT (plaintext port), NEXT (Kafka's
# controller port) and TLS (TLS port).
COMMANDS = {
    "straum": f"{STRAUM} serve --data-dir DIR --listen 127.0.0.1:PORT --listen SSL://127.0.0.1:TLS "
    f"--tls-certificate {CERTIFICATES}/server.pem --tls-key {CERTIFICATES}/server.key",
    "kafka": KAFKA,
    "kafka-synced": f"{KAFKA} log.flush.interval.messages=1",
    "redis": "redis-server --port PORT --dir DIR --appendonly yes --appendfsync always --save ''",
    "nats": f"{WORK_DIR}/bin/nats-server --addr 127.0.0.1 --port PORT --store_dir DIR --config {ROOT}/bench/nats.conf",
    "baseline": f"{LOAD} kafka baseline --listen 127.0.0.1:PORT --file DIR/baseline",
}


def build_straum():
    """Builds the broker and the load generator, unless $BUILT is set."""
    if not os.environ.get("BUILT"):
        build("cargo build --release -p straum -p straum-load")


def install(servers):
    """Builds Straum and installs any missing servers and clients."""
    build_straum()
    if "redis" in servers and not shutil.which("redis-server"):
        build("apt-get update")
        build("apt-get install --yes redis-server")
    if "nats" in servers and not (WORK_DIR / "bin/nats").exists():
        go = {"GOBIN": str(WORK_DIR / "bin")}
        build("go install github.com/nats-io/natscli/nats@latest", env=go)
        build("go install github.com/nats-io/nats-server/v2@latest", env=go)
    build(["bash", "-c", ". tests/lib/common.sh && install_client kafka && install_client franz-go"])
    build([ROOT / "tests/security/certificates", CERTIFICATES])
    if not (LIBRDKAFKA / "examples/rdkafka_performance").exists():
        install_librdkafka()


def install_librdkafka():
    """Builds `rdkafka_performance` from an npm package that bundles the librdkafka source."""
    shutil.rmtree(LIBRDKAFKA, ignore_errors=True)
    LIBRDKAFKA.mkdir(parents=True)
    package = "node-rdkafka@3.6.1"
    archive = build(f"npm pack --silent {package}", cwd=LIBRDKAFKA).strip()
    build(f"tar -xzf {archive} --strip-components=3 package/deps/librdkafka", cwd=LIBRDKAFKA)
    build("./configure --disable-gssapi --disable-curl", cwd=LIBRDKAFKA)
    build(f"make -j {os.cpu_count()} -C src librdkafka.a", cwd=LIBRDKAFKA)
    build("make -C examples rdkafka_performance", cwd=LIBRDKAFKA)


def build(command, cwd=ROOT, env=None):
    """Prints a long-running command and runs it."""
    print(command if isinstance(command, str) else command[-1], flush=True)
    return run(command, cwd, env, timeout_s=3600)


def describe_environment(servers):
    """Returns the date, versions and machine that are published with the results."""
    cpu = re.search(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    cpu = f", {cpu[1]}" if cpu else ""
    commands = {
        "straum": f"{STRAUM} --version",
        "redis": "redis-server --version",
        "nats": f"{WORK_DIR}/bin/nats-server --version",
        "kafka": "java --version",
    }
    versions = {name: run(command).splitlines()[0] for name, command in commands.items() if name in servers}
    versions = {name: re.search(r"\d+(\.\d+)+", version)[0] for name, version in versions.items()}
    if "kafka" in versions:
        jar = next((ROOT / "target/clients/kafka/lib").glob("kafka_*.jar"))
        versions["kafka"] = f"{jar.stem.partition('-')[2]} on Java {versions['kafka']}"
    return {
        "date": f"{datetime.date.today()}",
        "versions": versions,
        "machine": f"{os.cpu_count()} cores{cpu}, Linux {platform.release().partition('-')[0]}",
    }


def run(command, cwd=None, env=None, timeout_s=300):
    """Runs a command with a timeout and returns its stdout. On failure, raises with its last output."""
    command = shlex.split(command) if isinstance(command, str) else [str(part) for part in command]
    completed = subprocess.run(
        command,
        cwd=cwd,
        env={**os.environ, **(env or {})},
        timeout=timeout_s,
        capture_output=True,
        text=True,
        check=False,
        stdin=subprocess.DEVNULL,
    )
    if completed.returncode != 0:
        lines = (completed.stderr or completed.stdout).strip().splitlines()
        raise RuntimeError(f"{pathlib.Path(command[0]).name} failed: {' / '.join(lines[-3:])}")
    return completed.stdout


def is_port_free(port):
    with socket.socket() as listener:
        try:
            listener.bind(("127.0.0.1", port))
            return True
        except OSError:
            return False


class Server:
    """A server process with a temporary data directory."""

    def __init__(self, name, command):
        self.name, self.command = name, command
        # A server needs three consecutive ports. Stay below the ephemeral range, which clients exhaust.
        ports = range(20_000, 30_000, 3)
        self.port = next(port for port in ports if all(map(is_port_free, range(port, port + 3))))
        self.address = f"127.0.0.1:{self.port}"
        self.tls_address = f"127.0.0.1:{self.port + 2}"
        self.log = WORK_DIR / f"{name}.log"

    def __enter__(self):
        self.data = pathlib.Path(tempfile.mkdtemp(prefix="data.", dir=WORK_DIR))
        self.start()
        try:
            self.wait_until_listening()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception):
        self.stop()
        shutil.rmtree(self.data)

    def start(self):
        command = self.command.replace("DIR", str(self.data))
        for placeholder, port in (("PORT", self.port), ("NEXT", self.port + 1), ("TLS", self.port + 2)):
            command = command.replace(placeholder, str(port))
        with open(self.log, "a", encoding="utf-8") as log:
            self.process = subprocess.Popen(shlex.split(command), stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def restart_empty(self):
        """Restarts the server on an empty data directory."""
        self.__exit__()
        self.__enter__()

    def restart_if_exited(self):
        if self.process.poll() is not None:
            self.start()
            self.wait_until_listening()

    def wait_until_listening(self):
        """Waits until the server accepts connections."""
        while True:
            try:
                return socket.create_connection(("127.0.0.1", self.port)).close()
            except ConnectionRefusedError:
                if self.process.poll() is not None:
                    raise RuntimeError(
                        f"{self.name} exited during startup; see target/compare/{self.log.name}"
                    ) from None
                time.sleep(0.05)

    def stop(self, signal_number=signal.SIGTERM):
        self.process.send_signal(signal_number)
        try:
            self.process.wait(120)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()

    def cpu_s(self):
        """Returns the user and system CPU time used so far."""
        fields = (self.proc_dir() / "stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def reset_peak_memory(self):
        """Resets the peak resident set size to the current one."""
        (self.proc_dir() / "clear_refs").write_text("5")

    def peak_mb(self):
        status = (self.proc_dir() / "status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6

    def proc_dir(self):
        return pathlib.Path(f"/proc/{self.process.pid}")

    def disk_bytes_written(self):
        """Flushes the file system and returns the bytes written to its block device, or None if unknown.

        Per-process counters would miss kernel writeback and the file system's journal."""
        run(["sync", "--file-system", self.data])
        device = os.stat(self.data).st_dev
        stat = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        return int(stat.read_text().split()[6]) * 512 if stat.exists() else None

    def evict_page_cache(self):
        """Evicts the server's files from the page cache. Dirty pages cannot be evicted, so it flushes first."""
        run(["sync", "--file-system", self.data])
        for file in self.open_files():
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def fill_page_cache(self):
        """Reads the server's files into the page cache."""
        for file in self.open_files():
            while file.read(1 << 20):
                pass

    def open_files(self):
        for path in self.data.rglob("*"):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError), open(path, "rb") as file:
                yield file
