"""Runs a throwaway Kafka-compatible broker for tests."""

from __future__ import annotations

import importlib.metadata
import json
import os
import shutil
import subprocess
import tempfile
import time

__all__ = ["Broker", "StartError"]

_POLL_SECONDS = 0.002

# Kills a process when stdin is closed. The kernel closes it even if Python dies of SIGKILL.
_WATCHDOG = 'read -r _; kill -KILL "$0"'


class StartError(RuntimeError):
    """The broker did not start. The message includes its log."""


class Broker:
    """A broker on a free port that keeps its data in memory.

    The constructor returns when clients can connect. Call `stop`, or use a `with` block. The broker
    also ends with the Python process, however that ends.

    Args:
        options: Options of `straum serve`, such as "--num-partitions=3".
        outbox: The URL of a test database, whose outbox the broker relays. The outbox is installed
            if it is missing, and is taken from whichever cluster has relayed it before.
        timeout: How long to wait for the start, in seconds.

    Raises:
        StartError: If there is no `straum` binary, the broker exits or is not ready in time, or the
            outbox cannot be used.
    """

    bootstrap_servers: str
    """The address for clients, such as "127.0.0.1:41283"."""

    console_url: str
    """The URL of the web console, with a trailing slash."""

    def __init__(self, *options: str, outbox: str | None = None, timeout: float = 30) -> None:
        command = [_find_binary(), "serve", "--store=memory:", "--listen=127.0.0.1:0"]
        command += ["--monitor=127.0.0.1:0", "--log-format=json", *options]
        if outbox:
            _run_admin_command("outbox", "install", outbox)
            command.append(f"--outbox={outbox}")
        self._final_log = ""
        self._log_file = tempfile.TemporaryFile()
        # Sessions of their own keep both processes alive when Ctrl-C is pressed in a debugger.
        self._process = subprocess.Popen(
            command,
            env=_environment(),
            stdin=subprocess.DEVNULL,
            stdout=self._log_file,
            stderr=self._log_file,
            start_new_session=True,
        )
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, str(self._process.pid)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            events = self._wait_until_ready(timeout)
            self.bootstrap_servers = events["listening for Kafka clients"]["address"]
            if outbox:
                _run_admin_command("outbox", "adopt", outbox, "-b", self.bootstrap_servers)
        except BaseException:
            self.stop()
            raise
        self.console_url = events["serving the console and metrics"]["url"]

    @property
    def log(self) -> str:
        """The broker's log so far, with one JSON object per line."""
        if self._log_file.closed:
            return self._final_log
        file = self._log_file.fileno()
        return os.pread(file, os.fstat(file).st_size, 0).decode(errors="replace")

    def stop(self) -> None:
        """Stops the broker and discards its data. Further calls do nothing."""
        for process in self._watchdog, self._process:
            with process:
                process.kill()
        self._final_log = self.log
        self._log_file.close()

    def __enter__(self) -> Broker:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def _wait_until_ready(self, timeout: float) -> dict[str, dict[str, str]]:
        deadline = time.monotonic() + timeout
        while "broker is ready" not in (events := _parse_log(self.log)):
            if (code := self._process.poll()) is not None:
                raise StartError(f"straum exited with code {code}:\n{self.log}")
            if time.monotonic() > deadline:
                raise StartError(f"straum did not log that it is ready in {timeout} s:\n{self.log}")
            time.sleep(_POLL_SECONDS)
        return events


def _find_binary() -> str:
    """Returns the binary of the wheel `straum` if that wheel is installed, or else the binary on PATH."""
    binary = _find_bundled_binary() or shutil.which("straum")
    if not binary:
        raise StartError("there is no `straum` on PATH; run `cargo install --locked --path crates/straum`")
    return binary


def _find_bundled_binary() -> str | None:
    """Returns the wheel's binary, which is not on PATH unless its environment is activated."""
    try:
        files = importlib.metadata.files("straum") or []
    except importlib.metadata.PackageNotFoundError:
        return None
    paths = (str(file.locate()) for file in files if file.name == "straum")
    return next(filter(os.path.isfile, paths), None)


def _run_admin_command(*arguments: str) -> None:
    # The developer's settings for the admin commands, such as a SASL user, are for another cluster.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("STRAUM_")}
    result = subprocess.run([_find_binary(), *arguments], env=environment, capture_output=True, text=True)
    if result.returncode != 0:
        raise StartError(f"straum {arguments[0]} {arguments[1]} failed:\n{result.stderr}")


def _environment() -> dict[str, str]:
    """Returns the environment without the developer's own broker settings."""
    variables = os.environ.items()
    return {name: value for name, value in variables if not name.startswith("STRAUM_SERVER_")}


def _parse_log(log: str) -> dict[str, dict[str, str]]:
    """Returns the fields of the first line with each message."""
    events: dict[str, dict[str, str]] = {}
    for line in log.splitlines():
        try:
            fields = json.loads(line)["fields"]
        except ValueError:  # An incomplete line, or a usage error.
            continue
        events.setdefault(fields["message"], fields)
    return events
