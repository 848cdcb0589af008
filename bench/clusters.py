"""Starts replicated clusters of Straum and Kafka on this machine, and reads their resource usage."""

import contextlib
import glob
import os
import pathlib
import pwd
import shutil
import signal
import socket
import subprocess
import tempfile
import time

from servers import ROOT, WORK_DIR, build, is_port_free, run

MINIO = ROOT / "target/clients/minio/bin/minio"
BROKERS = range(3)


def postgres_bin_dir():
    """Returns $PG_BIN, or the directory of the newest PostgreSQL. Installs Debian's if there is none."""
    if "PG_BIN" in os.environ:
        return pathlib.Path(os.environ["PG_BIN"])
    debian = "/usr/lib/postgresql/*/bin/initdb"
    if not glob.glob(debian) and not shutil.which("initdb"):
        build("apt-get update")
        build("apt-get install --yes postgresql")
    return pathlib.Path(max(glob.glob(debian), default=shutil.which("initdb"))).parent


def is_listening(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def read_kib_as_mb(pid, file, field):
    text = pathlib.Path(f"/proc/{pid}/{file}").read_text()
    return int(text.partition(f"\n{field}:")[2].split()[0]) * 1024 / 1e6


class Cluster:
    """Three brokers and the servers that they depend on, in a temporary directory."""

    def __init__(self, name):
        self.name, self.processes = name, {}
        firsts = range(28_000, 29_000, 10)
        first = next(port for port in firsts if all(map(is_port_free, range(port, port + 10))))
        self.ports, self.other_ports = range(first, first + 3), range(first + 3, first + 10)
        self.addresses = [f"127.0.0.1:{port}" for port in self.ports]
        self.address = ",".join(self.addresses)

    def __enter__(self):
        WORK_DIR.mkdir(parents=True, exist_ok=True)
        # The user `postgres` may have no access to the repository, and /tmp may not be a disk.
        self.data = pathlib.Path(tempfile.mkdtemp(prefix="straum-bench.", dir=os.environ.get("TMPDIR", "/var/tmp")))
        self.data.chmod(0o755)
        try:
            self.start_dependencies()
            self.start_brokers(BROKERS)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception):
        for role, process in reversed(self.processes.items()):
            # SIGQUIT is PostgreSQL's immediate shutdown, which includes its backends.
            process.send_signal(signal.SIGQUIT if role in ("primary", "standby") else signal.SIGKILL)
            process.wait()
        shutil.rmtree(self.data)

    def start_dependencies(self):
        pass

    def log_path(self, role):
        return WORK_DIR / f"{self.name}-{role}.log"

    def spawn(self, role, command, **options):
        """Starts a process. A broker's role is its index."""
        with open(self.log_path(role), "a", encoding="utf-8") as log:
            self.processes[role] = subprocess.Popen(
                list(map(str, command)), cwd=self.data, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options
            )

    def check_alive(self):
        for role, process in self.processes.items():
            if process.poll() is not None:
                raise RuntimeError(f"a server exited with code {process.returncode}; see {self.log_path(role)}")

    def wait_until(self, is_ready, role):
        deadline = time.monotonic() + 180
        while not is_ready():
            self.check_alive()
            if time.monotonic() > deadline:
                raise RuntimeError(f"a server is not ready after three minutes; see {self.log_path(role)}")
            time.sleep(0.1)

    def wait_for_port(self, role, port):
        self.wait_until(lambda: is_listening(port), role)

    def start_brokers(self, indexes):
        for index in indexes:
            self.start_broker(index)
        for index in indexes:
            self.wait_for_port(index, self.ports[index])
        time.sleep(2)  # Straum redirects connections that predate a broker, and straum-load cannot follow.

    def restart_exited_brokers(self):
        if exited := [index for index in BROKERS if self.processes[index].poll() is not None]:
            self.start_brokers(exited)

    def sum_over_processes(self, read):
        """Sums `read(pid)` over all servers and their children, such as PostgreSQL's backends."""
        pids = [process.pid for process in self.processes.values()]
        children = subprocess.run(["pgrep", "-P", ",".join(map(str, pids))], capture_output=True, check=False)
        total = 0
        for pid in pids + list(map(int, children.stdout.split())):
            with contextlib.suppress(OSError, IndexError):  # The process has exited.
                total += read(pid)
        return total

    def cpu_s(self):
        """Returns the CPU time of all servers, including that of children that have exited."""

        def ticks(pid):
            return sum(map(int, pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))

        return self.sum_over_processes(ticks) / os.sysconf("SC_CLK_TCK")

    def total_mb(self):
        """Returns the proportional set size of all servers, which counts shared buffers once."""
        return self.sum_over_processes(lambda pid: read_kib_as_mb(pid, "smaps_rollup", "Pss"))

    def broker_mb(self, field):
        """Returns the largest VmRSS or VmHWM of a broker."""
        return max(read_kib_as_mb(self.processes[index].pid, "status", field) for index in BROKERS)

    def reset_peak_memory(self):
        for index in BROKERS:
            pathlib.Path(f"/proc/{self.processes[index].pid}/clear_refs").write_text("5")


class StraumCluster(Cluster):
    """Straum on PostgreSQL with a synchronous standby, on MinIO, or on both."""

    def __init__(self, name, binary, has_postgres=True, has_bucket=False, arguments=(), settings=()):
        super().__init__(name)
        self.has_postgres, self.has_bucket = has_postgres, has_bucket
        self.command, self.env = [binary, "serve", *arguments], dict(os.environ)
        self.primary_port, self.standby_port, self.minio_port = self.other_ports[:3]
        self.monitor_ports = self.other_ports[3:6]
        self.settings = [f"--{setting}" for setting in settings]

    def start_dependencies(self):
        if self.has_bucket:
            self.start_minio()
            self.command += ["--store", "s3://straum/bench"]
        if self.has_postgres:
            self.start_postgres()
            url = f"postgres://postgres@127.0.0.1:{self.primary_port},127.0.0.1:{self.standby_port}/postgres"
            self.command += ["--journal" if self.has_bucket else "--store", url]

    def start_broker(self, index):
        monitor = f"127.0.0.1:{self.monitor_ports[index]}"
        self.spawn(index, [*self.command, "--listen", self.addresses[index], "--monitor", monitor], env=self.env)

    def start_minio(self):
        address, user, password = f"127.0.0.1:{self.minio_port}", "straum", "straum-secret"
        (self.data / "minio/straum").mkdir(parents=True)
        self.env |= {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": password, "MINIO_BROWSER": "off"}
        self.env |= {"AWS_ACCESS_KEY_ID": user, "AWS_SECRET_ACCESS_KEY": password, "AWS_REGION": "us-east-1"}
        self.env |= {"AWS_ENDPOINT": f"http://{address}", "AWS_ALLOW_HTTP": "true"}
        self.spawn("minio", [MINIO, "server", "--quiet", "--address", address, self.data / "minio"], env=self.env)
        self.wait_for_port("minio", self.minio_port)

    def start_postgres(self):
        self.bin_dir, user = postgres_bin_dir(), {}
        if os.geteuid() == 0:  # PostgreSQL does not run as root.
            nobody = pwd.getpwnam("nobody")
            user = {"user": nobody.pw_uid, "group": nobody.pw_gid}
            os.chown(self.data, nobody.pw_uid, nobody.pw_gid)

        def start(role, port, tool, arguments):
            self.spawn(role, [self.bin_dir / tool, "--no-sync", "-D", role, *arguments.split()], **user)
            if self.processes[role].wait(180) != 0:
                raise RuntimeError(f"{tool} failed; see {self.log_path(role)}")
            settings = ["--listen_addresses=127.0.0.1", "--unix_socket_directories=", "--synchronous_standby_names=*"]
            self.spawn(role, [self.bin_dir / "postgres", "-D", role, "-p", port, *settings, *self.settings], **user)

        def has_row(query):
            with contextlib.suppress(RuntimeError):
                return self.query(query)

        start("primary", self.primary_port, "initdb", "-U postgres --auth trust --no-locale")
        self.wait_until(lambda: has_row("SELECT 1"), "primary")
        source = f"-h 127.0.0.1 -p {self.primary_port} -U postgres"
        start("standby", self.standby_port, "pg_basebackup", f"{source} -R --checkpoint fast -C --slot standby")
        self.wait_until(lambda: has_row("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"), "standby")

    def query(self, query):
        """Returns the integers that a query yields on the primary."""
        psql = [self.bin_dir / "psql", "-XAtq", "-F", " ", "-h", "127.0.0.1", "-p", self.primary_port, "-U", "postgres"]
        return list(map(int, run([*psql, "-c", query]).split()))


class KafkaCluster(Cluster):
    """Three combined brokers and controllers. Topics have three replicas, of which two must be in sync."""

    def __init__(self, name, properties=()):
        super().__init__(name)
        self.properties = list(properties)

    def start_broker(self, index):
        controllers = [f"127.0.0.1:{port}" for port in self.other_ports[:3]]
        properties = {
            "node.id": index + 1,
            "listeners": f"PLAINTEXT://{self.addresses[index]},CONTROLLER://{controllers[index]}",
            "controller.quorum.voters": ",".join(f"{node + 1}@{controllers[node]}" for node in BROKERS),
            "default.replication.factor": 3,
            "min.insync.replicas": 2,
            "offsets.topic.replication.factor": 3,
            "transaction.state.log.replication.factor": 3,
            "transaction.state.log.min.isr": 2,
            "share.coordinator.state.topic.replication.factor": 3,
            "share.coordinator.state.topic.min.isr": 2,
        }
        arguments = [f"{name}={value}" for name, value in properties.items()] + self.properties
        self.spawn(index, [ROOT / "tests/lib/kafka", self.data / f"kafka-{index}", self.ports[index], *arguments])
