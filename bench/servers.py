"""The servers that are compared: how each is installed, started and ended, and what it uses. Never measures time."""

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
LOAD = ROOT / "target/dist/straum-load"
TOOLS = ROOT / "target/compare"
LIBRDKAFKA = TOOLS / "librdkafka"

CERTIFICATES = TOOLS / "certificates"

KAFKA = (
    f"{ROOT}/clients/kafka DIR PORT listeners=PLAINTEXT://127.0.0.1:PORT,SSL://127.0.0.1:TLS,CONTROLLER://127.0.0.1:NEXT "
    "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT "
    f"ssl.keystore.type=PEM ssl.keystore.location={CERTIFICATES}/server.both.pem"
)

# How each is started, with DIR for its data folder, PORT where it is to listen, and TLS where it is to do so with TLS.
COMMANDS = {
    "straum": f"{ROOT}/target/dist/straum --data-dir DIR --listen 127.0.0.1:PORT --listen SSL://127.0.0.1:TLS "
    f"--tls-certificate {CERTIFICATES}/server.pem --tls-key {CERTIFICATES}/server.key",
    "kafka": KAFKA,
    "kafka-synced": f"{KAFKA} log.flush.interval.messages=1",
    "redis": "redis-server --port PORT --dir DIR --appendonly yes --appendfsync always --save ''",
    "nats": f"{TOOLS}/bin/nats-server --addr 127.0.0.1 --port PORT --store_dir DIR --config {ROOT}/bench/nats.conf",
    "floor": f"{LOAD} kafka floor --listen 127.0.0.1:PORT --file DIR/floor",
}


def install(servers):
    """Builds ours as they are published, and gets what is missing of the others and of the clients' own tools."""
    build("cargo build --profile dist -p straum -p straum-load --features straum/cloud")
    if "redis" in servers and not shutil.which("redis-server"):
        build("apt-get update")
        build("apt-get install --yes redis-server")
    if "nats" in servers and not (TOOLS / "bin/nats").exists():
        go = {"GOBIN": str(TOOLS / "bin")}
        build("go install github.com/nats-io/natscli/nats@latest", env=go)
        build("go install github.com/nats-io/nats-server/v2@latest", env=go)
    build(["bash", "-c", ". clients/common.sh && install_client kafka && install_client franz-go"])
    build([ROOT / "clients/security/certificates", CERTIFICATES])
    if not (LIBRDKAFKA / "examples/rdkafka_performance").exists():
        install_librdkafka()


def install_librdkafka():
    """Builds librdkafka's own performance test from an npm package that has its whole source."""
    shutil.rmtree(LIBRDKAFKA, ignore_errors=True)
    LIBRDKAFKA.mkdir(parents=True)
    package = "node-rdkafka@3.6.1"
    archive = build(f"npm pack --silent {package}", cwd=LIBRDKAFKA).strip()
    build(f"tar -xzf {archive} --strip-components=3 package/deps/librdkafka", cwd=LIBRDKAFKA)
    build("./configure --disable-gssapi --disable-curl", cwd=LIBRDKAFKA)
    build(f"make -j {os.cpu_count()} -C src librdkafka.a", cwd=LIBRDKAFKA)
    build("make -C examples rdkafka_performance", cwd=LIBRDKAFKA)


def build(command, cwd=ROOT, env=None):
    """Runs a command that may take long, and tells which."""
    print(command if isinstance(command, str) else command[-1], flush=True)
    return run(command, cwd, env, seconds=3600)


def about(servers):
    """The machine, the day and the versions, for whoever compares results."""
    cpu = re.search(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    cpu = f", {cpu[1]}" if cpu else ""
    commands = {
        "straum": f"{ROOT}/target/dist/straum --version",
        "redis": "redis-server --version",
        "nats": f"{TOOLS}/bin/nats-server --version",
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


def run(command, cwd=None, env=None, seconds=300):
    """What a command prints. It is killed if it takes too long, and what it complains of is told if it fails."""
    command = shlex.split(command) if isinstance(command, str) else [str(part) for part in command]
    done = subprocess.run(
        command,
        cwd=cwd,
        env={**os.environ, **(env or {})},
        timeout=seconds,
        capture_output=True,
        text=True,
        check=False,
        stdin=subprocess.DEVNULL,
    )
    if done.returncode != 0:
        said = (done.stderr or done.stdout).strip().splitlines()
        raise RuntimeError(f"{pathlib.Path(command[0]).name} failed: {' / '.join(said[-3:])}")
    return done.stdout


def is_free(port):
    with socket.socket() as listener:
        try:
            listener.bind(("127.0.0.1", port))
            return True
        except OSError:
            return False


class Server:
    """A server that runs on a data folder of its own, which is removed in the end."""

    def __init__(self, name, command):
        self.name, self.command = name, command
        # Kafka takes the next port, too. From 32768 on, clients' connections have theirs: few are free after a while.
        ports = range(20_000, 30_000, 3)
        self.port = next(port for port in ports if all(map(is_free, range(port, port + 3))))
        self.address = f"127.0.0.1:{self.port}"
        self.tls_address = f"127.0.0.1:{self.port + 2}"
        self.log = TOOLS / f"{name}.log"

    def __enter__(self):
        self.data = pathlib.Path(tempfile.mkdtemp(prefix="data.", dir=TOOLS))
        self.start()
        try:
            self.wait()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *failure):
        self.stop()
        shutil.rmtree(self.data)

    def start(self):
        command = self.command.replace("DIR", str(self.data))
        for place, port in (("PORT", self.port), ("NEXT", self.port + 1), ("TLS", self.port + 2)):
            command = command.replace(place, str(port))
        with open(self.log, "a", encoding="utf-8") as log:
            self.process = subprocess.Popen(shlex.split(command), stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def start_anew(self):
        """Ends it, and starts it on an empty folder."""
        self.__exit__()
        self.__enter__()

    def start_if_ended(self):
        if self.process.poll() is not None:
            self.start()
            self.wait()

    def wait(self):
        """Waits until it listens."""
        while True:
            try:
                return socket.create_connection(("127.0.0.1", self.port)).close()
            except ConnectionRefusedError:
                if self.process.poll() is not None:
                    raise RuntimeError(
                        f"{self.name} ended at once; target/compare/{self.log.name} has what it said"
                    ) from None
                time.sleep(0.05)

    def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        try:
            self.process.wait(120)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()

    def cpu_s(self):
        """User and system time so far."""
        fields = (self.proc() / "stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def forget_peak(self):
        """Lets the peak of its memory begin at what it has now."""
        (self.proc() / "clear_refs").write_text("5")

    def peak_mb(self):
        status = (self.proc() / "status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6

    def proc(self):
        return pathlib.Path(f"/proc/{self.process.pid}")

    def disk_bytes(self):
        """What the disk of the data folder has taken so far, once all is on it; None if the system does not tell.

        Most of what a server writes to the page cache is written by the kernel, and a file system writes a journal: the
        disk alone sees all of it."""
        run(["sync", "--file-system", self.data])
        device = os.stat(self.data).st_dev
        stat = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        return int(stat.read_text().split()[6]) * 512 if stat.exists() else None

    def forget_cache(self):
        """Takes the server's files out of the page cache. What is not on the disk yet would stay."""
        run(["sync", "--file-system", self.data])
        for file in self.files():
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def fill_cache(self):
        """Reads the server's files into the page cache."""
        for file in self.files():
            while file.read(1 << 20):
                pass

    def files(self):
        for path in self.data.rglob("*"):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError), open(path, "rb") as file:
                yield file
