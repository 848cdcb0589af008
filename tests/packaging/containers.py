"""A stand-in for a container engine. `helm` starts pytest in namespaces of its own for it.

A container is a process with id 1, its own IP address, and a read-only root that holds the
machine's /usr in place of an image.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

ROOT = Path(__file__).resolve().parents[2]
POSTGRES_BIN = os.environ.get("STRAUM_POSTGRES_BIN")
GATEWAY = "10.53.0.1"


def run(*command, **options):
    """Returns a command's output, and fails with its error output."""
    result = subprocess.run(command, capture_output=True, text=True, **options)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def wait_until(description, condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.1)


def broker_addresses(config):
    brokers = AdminClient(config).list_topics(timeout=30).brokers
    return {broker.id: f"{broker.host}:{broker.port}" for broker in brokers.values()}


def produce(config, topic):
    """Creates a topic, writes a record to each of its partitions, and returns the values."""
    admin, producer = AdminClient(config), Producer(config)
    admin.create_topics([NewTopic(topic, 12)])[topic].result(30)
    values = {f"record {partition}".encode(): partition for partition in range(12)}
    for value, partition in values.items():
        producer.produce(topic, value, partition=partition)
    assert producer.flush(60) == 0
    return set(values)


def expect_records(config, topic, values):
    """Reads a topic from its start, in a new group."""
    consumer = Consumer({**config, "group.id": str(time.time()), "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    received = {record.value() for record in consumer.consume(len(values), 60)}
    consumer.close()
    assert received == values


class Container:
    """The network and the files of a container, which outlive its processes."""

    def __init__(self, engine, name, address, user):
        self.engine, self.name, self.address, self.user = engine, name, address, user
        self.log_path = engine.directory / f"{name}.log"
        self.mounts, self.env = [], {}

    def mount(self, source, target, writable=False):
        self.mounts += ["--bind" if writable else "--ro-bind", source, target]

    def mount_volume(self, target):
        """Mounts an empty volume that belongs to the container's group, and returns its path."""
        volume = Path(tempfile.mkdtemp(dir=self.engine.directory))
        os.chown(volume, 0, self.user)
        volume.chmod(0o2775)
        self.mount(volume, target, writable=True)
        return volume

    def mount_secret(self, files, target, mode):
        secret = self.mount_volume(target)
        secret.chmod(0o2755)
        for name, text in files.items():
            (secret / name).write_text(text)
            (secret / name).chmod(mode)
        return secret

    def start(self, *command):
        with self.log_path.open("a") as log:
            self.process = subprocess.Popen(self._enter(command), stdout=log, stderr=log)
        self.engine.processes.append(self.process)

    def is_running(self):
        return self.process.poll() is None

    def execute(self, *command, **options):
        return run(*self._enter(command), **options)

    def stop(self, signal_number=signal.SIGTERM):
        """Signals process 1, and returns its exit code."""
        os.kill(int(run("pgrep", "--parent", str(self.process.pid))), signal_number)
        return self.process.wait(30)

    def _enter(self, command):
        sandbox = ["bwrap", "--unshare-pid", "--as-pid-1", "--die-with-parent"]
        sandbox += ["--proc", "/proc", "--dev", "/dev", "--perms", "0755", "--dir", "/etc"]
        for path in "/usr", "/bin", "/lib", "/lib64", "/etc/hosts", "/etc/passwd", "/etc/ssl":
            sandbox += ["--ro-bind-try", path, path]
        sandbox += ["--ro-bind", self.engine.directory / "bin", "/usr/local/bin"]
        for target in self.mounts[2::3]:
            sandbox += ["--perms", "0755", "--dir", os.path.dirname(target)]
        sandbox += [*self.mounts, "--remount-ro", "/", "--chdir", "/", "--clearenv"]
        for name, value in {"PATH": f"/usr/local/bin:/bin:{POSTGRES_BIN}", **self.env}.items():
            sandbox += ["--setenv", name, value]
        user = ["setpriv", f"--reuid={self.user}", f"--regid={self.user}", "--clear-groups"]
        return ["ip", "netns", "exec", self.name, *sandbox, *user, "--pdeathsig=KILL", *command]


class Engine:
    def __init__(self, directory):
        assert os.getpid() == 1, "use tests/packaging/helm, which isolates mounts and networks"
        self.directory, self.containers, self.processes = directory, [], []
        binaries = directory / "bin"
        binaries.mkdir()
        shutil.copy(os.environ["STRAUM"], binaries / "straum")
        shutil.copy(shutil.which("busybox"), binaries / "wget")
        (directory / "hosts").write_text("127.0.0.1 localhost\n")
        run("mount", "--bind", directory / "hosts", "/etc/hosts")
        run("mount", "--types", "tmpfs", "tmpfs", "/run")
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "name", "bridge0", "up", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "bridge0")

    def add_host(self, address, *names):
        with open("/etc/hosts", "a") as hosts:
            print(address, *names, file=hosts)

    def create(self, name, user):
        number = len(self.containers) + 2
        address, link = f"10.53.0.{number}", f"veth{number}"
        run("ip", "netns", "add", name)
        run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", link, "master", "bridge0", "up")
        run("ip", "-netns", name, "address", "add", f"{address}/24", "dev", "eth0")
        for device in "lo", "eth0":
            run("ip", "-netns", name, "link", "set", device, "up")
        self.add_host(address, name)
        self.containers.append(Container(self, name, address, user))
        return self.containers[-1]

    def spawn(self, *command, **options):
        """Starts a process outside any container."""
        self.processes.append(subprocess.Popen(command, **options))

    def start_postgres(self, user, password, tls=None):
        """Starts the machine's PostgreSQL with what the `postgres` image would create."""
        postgres = self.create("postgres", user=65534)
        postgres.mount_volume("/var/lib/postgresql")
        postgres.env = {"PGDATA": "/var/lib/postgresql/data"}
        postgres.mount_secret({"password": password, **(tls or {})}, "/secret", 0o640)
        postgres.execute("initdb", "-U", user, "--pwfile=/secret/password", "--no-sync")
        postgres.execute("postgres", "--single", "postgres", input=f"CREATE DATABASE {user}")
        rule = f"{'hostssl' if tls else 'host'} all all all scram-sha-256"
        postgres.execute("sh", "-c", f"echo {rule} > $PGDATA/pg_hba.conf")
        options = ["--listen_addresses=*", "--unix_socket_directories="]
        options += ["--dynamic_shared_memory_type=mmap"]
        if tls:
            options += ["--ssl=on", "--ssl_cert_file=/secret/tls.crt"]
            options += ["--ssl_key_file=/secret/tls.key"]
        postgres.start("postgres", *options)
        return postgres

    def close(self):
        for process in self.processes:
            process.kill()
            process.wait()
        # This is process 1, so it inherits the children of those processes. They may still be writing.
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.kill(-1, signal.SIGKILL)
            while True:
                os.wait()
        for number, container in enumerate(self.containers, 2):
            run("ip", "link", "delete", f"veth{number}")
            if container.log_path.exists():
                print(f"--- {container.name}\n{container.log_path.read_text()}")
        run("ip", "link", "delete", "bridge0")
        run("umount", "--lazy", "/etc/hosts", "/run")
