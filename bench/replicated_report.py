"""Renders the results of `bench/compare --replicated`."""

import statistics

from report import BOOK_PAGE, RESULTS_PAGE, describe_run, failures, read_results, replace_generated
from results import format_number, markdown_table, metric_rows

COMMAND = "bench/compare --replicated"
LOOPBACK, DELAYED = "loopback", "1 ms"
COLUMNS = {
    "straum-postgres": "PostgreSQL",
    "straum-journal": "PostgreSQL and bucket",
    "kafka": "Kafka",
    "kafka-synced": "Kafka with fsync",
}
MODES = {"straum-postgres": "PostgreSQL", "straum-journal": "PostgreSQL and bucket", "straum-bucket": "Bucket"}


# Each row has a label, a case, a metric and a scale. The case None stands for a round's highest value.
ROWS = (
    ("Java producer, 1 partition (records/s)", "java-1", "records_per_s", 1),
    ("Java producer, 12 partitions (records/s)", "java-12", "records_per_s", 1),
    ("Transactions of ten records (per second)", "transactions", "transactions_per_s", 1),
    ("Acknowledgment, median (ms)", "ack", "p50_us", 1e-3),
    ("Acknowledgment, p99 (ms)", "ack", "p99_us", 1e-3),
    ("Producer to consumer, median (ms)", "end-to-end", "p50_us", 1e-3),
    ("Producer to consumer, p99 (ms)", "end-to-end", "p99_us", 1e-3),
    ("Longest wait after `kill -9` of a broker (s)", "kill", "seconds", 1),
    ("CPU time of all servers, 12 partitions (µs/record)", "java-12", "cpu_s_per_million", 1),
    ("Memory of one broker (MB)", None, "broker_mb", 1),
    ("Memory of all servers (MB)", None, "total_mb", 1),
)


def medians(results, network, case, metric):
    """Returns each server's median over the rounds."""
    peaks = {}
    for name, row in metric_rows(network, metric, results).items():
        for server, rounds in row.items() if case in (name, None) else ():
            for number, value in rounds.items():
                peaks.setdefault(server, {})[number] = max(value, peaks.get(server, {}).get(number, 0))
    return {server: statistics.median(rounds.values()) for server, rounds in peaks.items()}


def network_table(results, network):
    lines = []
    for label, case, metric, scale in ROWS:
        if values := medians(results, network, case, metric):
            lines.append([label, *(format_number(values[name] * scale) if name in values else "–" for name in COLUMNS)])
    return markdown_table(["", *COLUMNS.values()], lines) if lines else ""


def network_section(results, network, title):
    table = network_table(results, network)
    if not table:
        return ""
    round_trip = format_number(statistics.median(medians(results, network, "round trip", "ms").values()))
    return f"\n**{title}** (measured round trip: {round_trip} ms)\n\n{table}"


def ceiling_table(results):
    values = medians(results, LOOPBACK, "ceiling", "batches_per_s")
    lines = [[label, format_number(values[server])] for server, label in MODES.items() if server in values]
    return f"\n**Ceiling**\n\n{markdown_table(['Cluster mode', 'Record batches/s'], lines)}" if lines else ""


def introduction(environment, results):
    text = f"Values are medians of {max((result['round'][1] for result in results), default=0)} rounds."
    for server, seconds in medians(results, LOOPBACK, "warm-up", "seconds").items():
        if server.startswith("kafka"):
            text += f" Kafka's JVMs were warmed up for {seconds:.0f} s."
    return f"{describe_run(environment)}\n{text}\n"


def print_report(paths, update_docs):
    environment, results = read_results(paths)
    first_file = {result["server"]: result["round"][0] for result in reversed(results)}
    results = [result for result in results if result["round"][0] == first_file[result["server"]]]
    text = introduction(environment, results) + network_section(results, LOOPBACK, "Loopback")
    text += network_section(results, DELAYED, "1 ms between all hosts") + ceiling_table(results) + failures(results)
    print(text)
    if update_docs:
        replace_generated(RESULTS_PAGE, COMMAND, text)
        replace_generated(BOOK_PAGE, COMMAND, f"\n{network_table(results, LOOPBACK)}{describe_run(environment)}")
