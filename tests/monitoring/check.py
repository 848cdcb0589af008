"""Puts load on brokers, and checks what Prometheus has scraped from them.

Usage: check.py BOOTSTRAP PROMETHEUS_URL BROKER_COUNT DASHBOARD
"""

import json
import math
import sys
import time
import urllib.parse
import urllib.request

from confluent_kafka import Consumer, Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, NewTopic

bootstrap, prometheus, broker_count, dashboard_path = sys.argv[1:]
CLIENT = {"bootstrap.servers": bootstrap}
BACKLOG_RECORDS = 1000
TIMEOUT_SECONDS = 90
VARIABLES = {"$job": "straum", "$instance": ".*", "$__rate_interval": "1m"}


def call(path, **parameters):
    url = f"{prometheus}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
        return json.load(response)["data"]


def query(expression):
    """Returns the values of an expression, without NaN, which a panel would not draw."""
    for name, value in VARIABLES.items():
        expression = expression.replace(name, value)
    values = [float(series["value"][1]) for series in call("query", query=expression)["result"]]
    return [value for value in values if not math.isnan(value)]


def subscribe(group, topic, settings):
    consumer = Consumer({**CLIENT, "group.id": group, "auto.offset.reset": "earliest", **settings})
    consumer.subscribe([topic])
    return consumer


def wait_for_all(description, checks, keep_busy):
    """Exits unless each of `checks`, which are functions by name, succeeds in time."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while failing := [name for name, check in checks.items() if not check()]:
        if time.monotonic() > deadline:
            sys.exit(f"FAILED: {description}\n" + "\n".join(failing))
        keep_busy()
    print(f"ok: {description} ({len(checks)})")


admin = AdminClient(CLIENT)
for created in admin.create_topics([NewTopic("busy", 6), NewTopic("backlog", 6)]).values():
    created.result()
producer = Producer({**CLIENT, "enable.idempotence": True})
for index in range(BACKLOG_RECORDS):
    producer.produce("backlog", b"x" * 100, partition=index % 6)
producer.flush()
transactional = Producer({**CLIENT, "transactional.id": "open", "transaction.timeout.ms": 600_000})
transactional.init_transactions()
transactional.begin_transaction()
transactional.produce("busy", b"open")
transactional.flush()
healthy = subscribe("healthy", "busy", {"isolation.level": "read_uncommitted"})
stuck = [
    subscribe(protocol, "backlog", {"group.protocol": protocol, "enable.auto.commit": False})
    for protocol in ["classic", "consumer"]
]
worker = ShareConsumer({**CLIENT, "group.id": "workers"})
worker.subscribe(["busy"])
busy_records = 1


def run_load():
    global busy_records
    for index in range(100):
        producer.produce("busy", b"x" * 100, partition=index % 6)
    producer.flush()
    busy_records += 100
    healthy.consume(1000, 1)
    worker.poll(0.1)
    for consumer in stuck:
        consumer.poll(0)


with open(dashboard_path) as file:
    panels = json.load(file)["panels"]
expressions = [target["expr"] for panel in panels for target in panel.get("targets", [])]
wait_for_all("Prometheus is scraping", {"up": lambda: query("up")}, run_load)
has_data = {expression: lambda e=expression: query(e) for expression in expressions}
wait_for_all("the dashboard's queries return data", has_data, run_load)

expected = {
    "sum(up)": int(broker_count),
    "min(straum_live_brokers)": int(broker_count),
    "max(straum_partitions)": 12,
    "sum(straum_open_transactions)": 1,
    'sum(straum_topic_produced_records_total{topic="busy"})': busy_records,
    'sum(straum_topic_produced_records_total{topic="backlog"})': BACKLOG_RECORDS,
    'sum(straum_high_watermark{topic="backlog"})': BACKLOG_RECORDS,
    'sum(straum_group_topic_lag{group="healthy"})': 0,
    'sum(straum_group_topic_lag{group="classic"})': BACKLOG_RECORDS,
    'sum(straum_group_topic_lag{group="consumer"})': BACKLOG_RECORDS,
    'count(ALERTS{alertname="StraumConsumerNeverCommitted", group!="healthy"})': 2,
    'absent(ALERTS{alertstate="firing"})': 1,
}
matches = {f"{e} == {v}": lambda e=e, v=v: query(e) == [v] for e, v in expected.items()}
wait_for_all("the metrics match the clients", matches, lambda: healthy.consume(1000, 1))

rules = call("rules")["groups"][0]["rules"]
if broken := [rule["name"] for rule in rules if rule["health"] != "ok"]:
    sys.exit(f"FAILED: Prometheus cannot evaluate {broken}")
print(f"ok: Prometheus evaluates the alert rules ({len(rules)})")
transactional.abort_transaction()
for consumer in [healthy, worker, *stuck]:
    consumer.close()
