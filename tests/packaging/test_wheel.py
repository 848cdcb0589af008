"""Tests the installed wheel. `wheel` also runs the examples in the documentation."""

import socket
import statistics
import subprocess
import sys
import time
import urllib.request

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from straum import Broker, StartError

pytest_plugins = ["pytester"]


def is_listening(address):
    host, port = address.split(":")
    with socket.socket() as connection:
        return connection.connect_ex((host, int(port))) == 0


@pytest.mark.parametrize("attempt", range(2))
def test_each_test_gets_an_empty_broker(kafka_broker, attempt):
    admin = AdminClient({"bootstrap.servers": kafka_broker.bootstrap_servers})
    admin.create_topics([NewTopic("orders")])["orders"].result(30)
    assert urllib.request.urlopen(kafka_broker.console_url + "readyz").status == 200


def test_settings_in_the_environment_are_ignored(monkeypatch):
    monkeypatch.setenv("STRAUM_SERVER_JOURNAL", "postgres://production/straum")
    with Broker() as broker:
        assert is_listening(broker.bootstrap_servers)
    assert not is_listening(broker.bootstrap_servers)
    broker.stop()
    assert "broker is ready" in broker.log


def test_a_failed_start_is_explained():
    with pytest.raises(StartError, match="(?s)exited with code 2.*--no-such-option"):
        Broker("--no-such-option")


def test_an_unusable_outbox_is_explained():
    with pytest.raises(StartError, match="(?s)outbox install failed.*127.0.0.1:1"):
        Broker(outbox="postgres://app@127.0.0.1:1/shop")


def test_the_broker_ends_with_a_killed_test_process():
    program = "import straum; it = straum.Broker(); print(it.bootstrap_servers); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-uc", program], **pipes) as process:
        address = process.stdout.readline()
        assert is_listening(address)
        process.kill()
    deadline = time.monotonic() + 30
    while is_listening(address):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_a_failed_test_shows_the_log(pytester):
    pytester.makepyfile("def test(kafka_broker): assert False")
    pytester.runpytest_subprocess().stdout.fnmatch_lines(["*broker log*", "*broker is ready*"])


def test_start_time():
    times = []
    for _ in range(50):
        began = time.perf_counter()
        with Broker():
            times.append(1000 * (time.perf_counter() - began))
    print(f"\n50 starts: median {statistics.median(times):.0f} ms, slowest {max(times):.0f} ms")
