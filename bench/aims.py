"""The aims of straum, and whether the results of bench/compare meet them. Ratios are to Kafka's figure of the same round."""

import statistics

from figures import ratios, rows_of, short, table
from works import CPU, MEMORY, ONE_CLIENT, ONE_SYNC, RATE, RATE_MB

# For each aim: its name, the work, the figure, a part of the names of its rows, and the bound of each row.
BOUNDS = (
    ("producers: rate", "produce", RATE, "", ("above", 1)),
    ("of these, records of 1 KiB", "produce", RATE, "1024 B", ("above", 1)),
    ("Java's producer: rate", "tools", RATE, "Java produces", ("above", 1)),
    ("producers: CPU for each record", "produce", CPU, "", ("at most", 1 / 3)),
    ("producers: memory", "produce", MEMORY, "", ("at most", 0.1)),
    ("single records, 16 clients and more: rate", "single", RATE, "clients", ("above", 1)),
    ("old records from the page cache: rate", "stored", RATE_MB, "page cache", ("above", 1)),
    ("the same: CPU", "stored", CPU, "page cache", ("at most", 1)),
    ("old records from the disk: rate", "stored", RATE_MB, "from the disk", ("above", 1)),
    ("newest records to 10 and 100 consumers: rate", "follow", RATE, "consumers", ("above", 1)),
)


def aims(results):
    """A table of the aims that have results."""
    lines = [beside_kafka(results, *aim) for aim in BOUNDS] + [one_client(results), far_store(results)]
    lines = [line for line in lines if line]
    head = ["", "aim", "measured", "rows that meet it"]
    return f"\n**The aims**, as multiples of Kafka's figure\n\n{table(head, lines)}" if lines else ""


def beside_kafka(results, name, work, figure, part, aim):
    rows = [ratios(row, "kafka") for row_name, row in rows_of(work, figure, results).items() if part in row_name]
    found = [statistics.median(row) for row in rows if row]
    how, bound = aim
    met = [(ratio > bound) == (how == "above") for ratio in found]
    return found and [name, f"{how} {bound:.2g}", in_range(found), how_many(met)]


def one_client(results):
    """The time of a record beyond the floor's, beside that of a sync."""
    rows = rows_of("single", RATE, results)
    wanted = ((ONE_CLIENT, "straum"), (ONE_CLIENT, "floor"), (ONE_SYNC, "floor"))
    rates = [rows.get(name, {}).get(server) for name, server in wanted]
    if not all(rates):
        return None
    ours_ms, floor_ms, sync_ms = (1000 / statistics.median(rounds.values()) for rounds in rates)
    name, aim = "single records, one client: time beyond the floor's", f"at most a sync, {short(sync_ms)} ms"
    return [name, aim, f"{ours_ms - floor_ms:.3f} ms", how_many([ours_ms - floor_ms <= sync_ms])]


def far_store(results):
    def medians(figure):
        return [statistics.median(row["straum"].values()) / 1000 for row in rows_of("far", figure, results).values()]

    found, bounds = medians("p99_us"), medians("aim_us")
    met = [p99 <= bound for p99, bound in zip(found, bounds, strict=True)]
    name = "five brokers, a store 50 ms away: 99th percentile"
    return found and [name, f"at most {short(bounds[0])} ms", f"{in_range(found)} ms", how_many(met)]


def in_range(values):
    if len(values) <= 2:
        return " and ".join(map(short, values))
    return f"{short(min(values))} to {short(max(values))}, median {short(statistics.median(values))}"


def how_many(met):
    text = f"{sum(met)} of {len(met)}"
    return f"**{text}**" if all(met) else text
