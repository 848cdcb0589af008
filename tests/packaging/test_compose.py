"""Runs the services of deploy/compose.yaml, as Compose itself resolves them."""

import json
import signal

from containers import ROOT, broker_addresses, expect_records, produce, run, wait_until


def wait_until_healthy(container, service):
    kind, *command = service["healthcheck"]["test"]
    assert kind == "CMD"
    wait_until(f"{container.name} is healthy", lambda: container.succeeds(*command))


def start_broker(engine, name, service):
    broker = engine.create(name, user=0)
    broker.env = service["environment"]
    broker.mount(ROOT / "deploy/image/run", "/etc/kafka/docker/run")
    broker.mount_volume("/data")
    broker.mount_volume("/tmp")
    broker.start("entrypoint", *service["command"])
    for port in service["ports"]:
        listen = f"TCP-LISTEN:{port['published']},bind={port['host_ip']},fork,reuseaddr"
        engine.spawn("socat", listen, f"TCP:{broker.address}:{port['target']}")
    return broker


def test_three_brokers_serve_the_host_and_other_containers(engine):
    config = run("docker-compose", f"--file={ROOT}/deploy/compose.yaml", "config", "--format=json")
    services = json.loads(config)["services"]
    database = services.pop("postgres")
    credentials = [database["environment"][name] for name in ("POSTGRES_USER", "POSTGRES_PASSWORD")]
    wait_until_healthy(engine.start_postgres(*credentials), database)
    brokers = [start_broker(engine, name, service) for name, service in services.items()]
    for broker in brokers:
        wait_until_healthy(broker, services[broker.name])

    from_host = {"bootstrap.servers": "localhost:9092,localhost:9093,localhost:9094"}
    from_container = {"bootstrap.servers": "straum-2:29092"}
    published = {1: "localhost:9092", 2: "localhost:9093", 3: "localhost:9094"}
    wait_until("all brokers are known", lambda: broker_addresses(from_host) == published)
    internal = {node: f"straum-{node}:29092" for node in published}
    wait_until("all brokers are known", lambda: broker_addresses(from_container) == internal)
    values = produce(from_host, "orders")
    expect_records(from_container, "orders", values)
    assert "<html" in run("busybox", "wget", "-q", "-O-", "http://localhost:8092/")

    brokers[0].stop(signal.SIGKILL)
    expect_records(from_host, "orders", values)
    assert [broker.stop() for broker in brokers[1:]] == [0, 0]
