"""Renders the results of `bench/compare --replicated`, and checks them against the aims."""

import statistics
import textwrap

from report import PAGE, failures, read_results
from results import format_number, markdown_table, metric_rows

BEGIN, END = "<!-- bench/compare --replicated begins -->\n", "<!-- bench/compare --replicated ends -->\n"
LOOPBACK, DELAYED = "loopback", "1 ms"
COLUMNS = {
    "straum-postgres": "PostgreSQL",
    "straum-journal": "PostgreSQL and bucket",
    "kafka": "Kafka",
    "kafka-synced": "Kafka with fsync",
}
MODES = {"straum-postgres": "PostgreSQL", "straum-journal": "PostgreSQL and bucket", "straum-bucket": "Bucket"}


def table_rows():
    """Returns each row's label, case, metric, scale and aim. The case None stands for a round's highest
    value. An aim whose unit is × is relative to Kafka without fsync."""
    return (
        ("Acknowledgment p50 (ms)", "ack", "p50_us", 1e-3, None),
        ("Acknowledgment p99 (ms)", "ack", "p99_us", 1e-3, None),
        ("End-to-end p50 (ms)", "end-to-end", "p50_us", 1e-3, None),
        ("End-to-end p99 (ms)", "end-to-end", "p99_us", 1e-3, None),
        ("Java producer, 1 partition (records/s)", "java-1", "records_per_s", 1, None),
        ("Java producer, 12 partitions (records/s)", "java-12", "records_per_s", 1, None),
        ("Transactions/s", "transactions", "transactions_per_s", 1, ("≥", 10, "×")),
        ("Peak memory of a broker (MB)", None, "broker_mb", 1, ("≤", 150, " MB")),
        ("Longest wait after `kill -9` (s)", "kill", "seconds", 1, ("≤", 1, " s")),
        ("Memory of all servers (MB)", None, "total_mb", 1, None),
        ("CPU of all servers, 12 partitions (µs/record)", "java-12", "cpu_s_per_million", 1, None),
    )


def medians(results, network, case, metric):
    """Returns each server's median over the rounds."""
    peaks = {}
    for name, row in metric_rows(network, metric, results).items():
        for server, rounds in row.items() if case in (name, None) else ():
            for number, value in rounds.items():
                peaks.setdefault(server, {})[number] = max(value, peaks.get(server, {}).get(number, 0))
    return {server: statistics.median(rounds.values()) for server, rounds in peaks.items()}


def verdict(values, server, aim):
    relation, bound, unit = aim
    reference = values.get("kafka") if unit == "×" else 1
    if server not in values or not reference:
        return "–"
    value = values[server] / reference
    word = "met" if (value <= bound if relation == "≤" else value >= bound) else "**missed**"
    return f"{word} ({format_number(value)}×)" if unit == "×" else word


def network_table(results, network, title):
    lines = []
    for label, case, metric, scale, aim in table_rows():
        if values := medians(results, network, case, metric):
            cells = [format_number(values[server] * scale) if server in values else "–" for server in COLUMNS]
            verdicts = aim and " · ".join(verdict(values, server, aim) for server in list(COLUMNS)[:2])
            lines.append([label, *cells, "{} {}{}".format(*aim) if aim else "", verdicts or ""])
    if not lines:
        return ""
    round_trip = format_number(statistics.median(medians(results, network, "round trip", "ms").values()))
    table = markdown_table(["", *COLUMNS.values(), "Aim", "Result"], lines)
    return f"\n**{title}** (measured round trip: {round_trip} ms)\n\n{table}"


def ceiling_table(results):
    values = medians(results, LOOPBACK, "ceiling", "batches_per_s")
    lines = [[label, format_number(values[server])] for server, label in MODES.items() if server in values]
    return f"\n**Ceiling**\n\n{markdown_table(['Cluster mode', 'Record batches/s'], lines)}" if lines else ""


def introduction(environment, results):
    versions = ", ".join(f"{name} {version}" for name, version in environment["versions"].items())
    text = f"Measured on {environment['date']}: {environment['machine']}. Versions: {versions}. "
    text += f"Values are medians of {max((result['round'][1] for result in results), default=0)} rounds."
    for server, seconds in medians(results, LOOPBACK, "warm-up", "seconds").items():
        if server.startswith("kafka"):
            text += f" Kafka's JVMs were warmed up for {seconds:.0f} s."
    return "\n{}\n\n```sh\n{}\n```\n".format(textwrap.fill(text, 100), "\n".join(environment["commands"]))


def print_report(paths, update_docs):
    environment, results = read_results(paths)
    first_file = {result["server"]: result["round"][0] for result in reversed(results)}
    results = [result for result in results if result["round"][0] == first_file[result["server"]]]
    text = introduction(environment, results) + network_table(results, LOOPBACK, "Loopback")
    text += network_table(results, DELAYED, "1 ms between all hosts") + ceiling_table(results) + failures(results)
    print(text)
    if update_docs:
        before, after = PAGE.read_text(encoding="utf-8").split(BEGIN)
        PAGE.write_text(f"{before}{BEGIN}{text}\n{END}{after.split(END)[1]}", encoding="utf-8")
