"""Checks the results of bench/compare against Straum's performance targets."""

import statistics

from results import format_number, markdown_table, metric_rows, ratios
from workloads import CPU, MEMORY, ONE_CLIENT, RATE, RATE_MB, RAW_FSYNC

# Each target has a label, a workload, a metric, a substring that selects cases, and a bound on the
# ratio to Kafka's value in the same round.
RATIO_TARGETS = (
    ("Produce throughput", "produce", RATE, "", ("above", 1)),
    ("Produce throughput, 1 KiB records", "produce", RATE, "1024 B", ("above", 1)),
    ("Java producer throughput", "clients", RATE, "Java producer", ("above", 1)),
    ("Produce CPU", "produce", CPU, "", ("at most", 1 / 3)),
    ("Produce memory", "produce", MEMORY, "", ("at most", 0.1)),
    ("Synchronous produce throughput, 16+ clients", "sync-produce", RATE, "clients", ("above", 1)),
    ("Page cache read throughput", "storage", RATE_MB, "Page cache", ("above", 1)),
    ("Page cache read CPU", "storage", CPU, "Page cache", ("at most", 1)),
    ("Disk read throughput", "storage", RATE_MB, "Disk read", ("above", 1)),
    ("Fan-out throughput, 10+ consumers", "fanout", RATE, "consumers", ("above", 1)),
)


def targets_section(results):
    """Returns a table of the targets that have results."""
    rows = [ratio_target(results, *target) for target in RATIO_TARGETS]
    rows += [one_client_target(results), object_storage_target(results)]
    rows = [row for row in rows if row]
    table = markdown_table(["Metric", "Target", "Measured", "Cases met"], rows)
    return f"\n### Targets\n\nValues without a unit are ratios to Kafka.\n\n{table}" if rows else ""


def ratio_target(results, label, workload, metric, substring, target):
    cases = metric_rows(workload, metric, results)
    rows = [ratios(row, "kafka") for case, row in cases.items() if substring in case]
    medians = [statistics.median(row) for row in rows if row]
    relation, bound = target
    met = [(ratio > bound) == (relation == "above") for ratio in medians]
    return medians and [label, f"{relation} {bound:.2g}", format_range(medians), format_met(met)]


def one_client_target(results):
    """Compares Straum's time per record in excess of the baseline's with the time of one fsync."""
    rows = metric_rows("sync-produce", RATE, results)
    required = ((ONE_CLIENT, "straum"), (ONE_CLIENT, "baseline"), (RAW_FSYNC, "baseline"))
    rates = [rows.get(case, {}).get(server) for case, server in required]
    if not all(rates):
        return None
    straum_ms, baseline_ms, fsync_ms = (1000 / statistics.median(rounds.values()) for rounds in rates)
    overhead_ms = straum_ms - baseline_ms
    label, target = "Latency over baseline, 1 client", f"at most one fsync, {format_number(fsync_ms)} ms"
    return [label, target, f"{overhead_ms:.3f} ms", format_met([overhead_ms <= fsync_ms])]


def object_storage_target(results):
    def medians_ms(metric):
        rows = metric_rows("object-storage", metric, results)
        return [statistics.median(row["straum"].values()) / 1000 for row in rows.values()]

    p99s, bounds = medians_ms("p99_us"), medians_ms("target_us")
    met = [p99 <= bound for p99, bound in zip(p99s, bounds, strict=True)]
    label = "Object storage p99 latency"
    return p99s and [label, f"at most {format_number(bounds[0])} ms", f"{format_range(p99s)} ms", format_met(met)]


def format_range(values):
    if len(values) <= 2:
        return " and ".join(map(format_number, values))
    low, high, median = map(format_number, (min(values), max(values), statistics.median(values)))
    return f"{low} to {high}, median {median}"


def format_met(met):
    text = f"{sum(met)} of {len(met)}"
    return f"**{text}**" if all(met) else text
