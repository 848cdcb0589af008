"""Tables and plots of what bench/compare has measured, for the terminal and for docs/PERFORMANCE.md."""

import json
import math
import statistics

from aims import aims
from figures import ratios, rows_of, short, table
from servers import COMMANDS, ROOT
from works import WORKS

PAGE = ROOT / "docs/PERFORMANCE.md"
BEGIN, END = "<!-- bench/compare begins -->\n", "<!-- bench/compare ends -->\n"

# What each figure is called, by what it is multiplied for that, and whether more of it is better.
FIGURES = {
    "records_per_s": ("thousand records a second", 1e-3, True),
    "stored_per_s": ("the same, until all are on the disk", 1e-3, True),
    "transactions_per_s": ("transactions a second", 1, True),
    "mb_per_s": ("MB a second", 1, True),
    "cpu_s_per_million": ("CPU-seconds of the server for a million records", 1, False),
    "p50_us": ("median latency, ms", 1e-3, False),
    "p99_us": ("99th percentile of the latency, ms", 1e-3, False),
    "p99_9_us": ("99.9th percentile of the latency, ms", 1e-3, False),
    "seconds": ("seconds", 1, False),
    "start_s": ("seconds for a start", 1, False),
    "aim_us": ("linger and 3.5 round trips, ms", 1e-3, False),
    "cpu_s": ("CPU-seconds of the server", 1, False),
    "mb_after": ("MB that are left", 1, False),
    "peak_mb": ("peak of the server's memory, MB", 1, False),
    "written_per_byte": ("bytes written to the disk for a byte received", 1, False),
}
RIVALS = ("kafka", "kafka-synced")
COLOURS = ("#e4572e", "#3a86c8", "#8b62c9", "#3d9970", "#c9962b", "#888888")


def show(paths, into_page):
    """Prints all tables. If that is wanted, puts the short ones and the plots into the page."""
    about, results = read(paths)
    short_tables = "".join(in_short(work, results) for work in WORKS)
    all_details = "".join(details(work, results) for work in WORKS)
    print(introduction(about) + short_tables + all_details + aims(results) + failures(results))
    if into_page:
        page = PAGE.read_text(encoding="utf-8")
        before, after = page.split(BEGIN)
        text = introduction(about) + aims(results) + plots(results) + short_tables + failures(results)
        PAGE.write_text(before + BEGIN + text + END + after.split(END)[1], encoding="utf-8")


def plots(results):
    """Writes the plots, and returns what shows them."""
    links = ""
    for figure, name in (("records_per_s", "rate"), ("cpu_s_per_million", "cpu")):
        title, _, more_is_better = FIGURES[figure]
        title = f"{begin_large(title)}, as a multiple of Kafka's: {'more' if more_is_better else 'less'} is better"
        rows = rows_of("produce", figure, results)
        if any("kafka" in servers for servers in rows.values()):
            (ROOT / f"docs/compare-{name}.svg").write_text(plot(rows, title), encoding="utf-8")
            links += f"\n![{title}](compare-{name}.svg)\n"
    return links


def read(paths):
    """What is said about the first run, with the commands of all, and all results, each round with a number of its own."""
    about, results = None, []
    for path in paths:
        with open(path, encoding="utf-8") as file:
            first, *lines = (json.loads(line) for line in file)
        about = {**about, "command": f"{about['command']}` and `{first['command']}"} if about else first
        results += [{**line, "round": (str(path), line["round"])} for line in lines]
    return about, results


def with_spread(values, scale=1):
    """The median, and half of what lies between the least and the most, in percent of it."""
    median = statistics.median(values)
    spread = f" ±{(max(values) - min(values)) / 2 / median:.0%}" if len(values) > 1 and median else ""
    return short(median * scale) + spread


def introduction(about):
    versions = ", ".join(f"{name} {version}" for name, version in about["versions"].items())
    return f"""
`{about["command"]}`, {about["date"]}, {about["machine"]}. {versions}.

Clients and server share the machine. `kafka` is Apache Kafka as it comes: it acknowledges before anything is on the disk.
`kafka-synced` syncs each batch before it acknowledges it, as straum does. `floor` receives, writes, syncs and answers, and
does nothing else: it shows what the disk allows. Figures are medians of all rounds. That of straum is bold where it is better
than that of `kafka`.
"""


def median_and_range(found, more_is_better):
    if not found:
        return ""
    median = statistics.median(found)
    text = emphasized(median, more_is_better)
    return text if len(found) == 1 else f"{text} ({short(min(found))} to {short(max(found))})"


def emphasized(ratio, more_is_better):
    return f"**{short(ratio)}**" if (ratio > 1) == more_is_better else short(ratio)


def figures_of(work, results):
    """The rows of each figure that was measured in a work."""
    return {figure: rows for figure in WORKS[work].figures if (rows := rows_of(work, figure, results))}


def details(work, results):
    """All medians of a work with their spread, a table for each figure."""
    tables = [
        f"\n{begin_large(FIGURES[figure][0])}:\n\n{comparison(figure, rows)}"
        for figure, rows in figures_of(work, results).items()
    ]
    return f"\n**{work}**: {WORKS[work].about}\n{''.join(tables)}" if tables else ""


def in_short(work, results):
    """The medians of a work in one table, with a column for each figure: ours beside Kafka's."""
    figures = figures_of(work, results)
    if not figures:
        return ""
    found = {server for rows in figures.values() for row in rows.values() for server in row}
    servers = [server for server in ("straum", *RIVALS, "floor") if server in found]
    names = dict.fromkeys(name for rows in figures.values() for name in rows)
    lines = [
        [name, *(side_by_side(figure, rows.get(name, {}), servers) for figure, rows in figures.items())]
        for name in names
    ]
    rivals = [rival for rival in RIVALS if rival in servers]
    if rivals:
        ratios_in_short = [median_ratios(figure, rows, rivals) for figure, rows in figures.items()]
        lines.append([f"*straum divided by {' · by '.join(rivals)}, median*", *ratios_in_short])
    head = [" · ".join(servers), *(FIGURES[figure][0] for figure in figures)]
    return f"\n**{work}**: {WORKS[work].about}\n\n{table(head, lines)}"


def side_by_side(figure, row, servers):
    """The medians of these servers. Ours is bold where it is better than Kafka's."""
    _, scale, more_is_better = FIGURES[figure]
    medians = {server: statistics.median(values.values()) for server, values in row.items()}
    texts = [short(medians[server] * scale) if server in medians else "–" for server in servers]
    if {"straum", "kafka"} <= medians.keys() and (medians["straum"] > medians["kafka"]) == more_is_better:
        texts[0] = f"**{texts[0]}**"
    return " · ".join(texts) if medians else ""


def median_ratios(figure, rows, rivals):
    """Ours to each rival's: the median of all measurements."""
    found = [[statistics.median(ratio) for row in rows.values() if (ratio := ratios(row, rival))] for rival in rivals]
    return " · ".join(emphasized(statistics.median(ratio), FIGURES[figure][2]) if ratio else "–" for ratio in found)


def begin_large(text):
    return text[0].upper() + text[1:]


def comparison(figure, rows):
    _, scale, more_is_better = FIGURES[figure]
    servers = in_order(rows)
    rivals = [rival for rival in RIVALS if any(ratios(row, rival) for row in rows.values())]
    lines = []
    for name, row in rows.items():
        values = [with_spread(list(row[server].values()), scale) if server in row else "" for server in servers]
        found = [ratios(row, rival) for rival in rivals]
        lines.append([name, *values, *(median_and_range(ratio, more_is_better) for ratio in found)])
    return table(["", *servers, *(f"straum : {rival}" for rival in rivals)], lines)


def in_order(rows):
    """Ours first, the floor last, and what was added before it."""
    found = {server for row in rows.values() for server in row}
    order = list(COMMANDS)
    return sorted(found, key=lambda name: order.index(name) if name in order else len(order) - 1.5)


def failures(results):
    failed = [result for result in results if "error" in result]
    lines = dict.fromkeys(f"- {one['server']}, {one['work']}, {one['name']}: {one['error']}\n" for one in failed)
    return f"\nWhat failed:\n\n{''.join(lines)}".replace(f"{ROOT}/", "") if lines else ""


def plot(rows, title):
    """A point for each server in each measurement, by how many times Kafka's figure its own is."""
    points = {
        name: {
            server: statistics.median(values.values()) / statistics.median(row["kafka"].values())
            for server, values in row.items()
        }
        for name, row in rows.items()
        if "kafka" in row
    }
    servers = in_order(points)
    every = [ratio for row in points.values() for ratio in row.values() if ratio > 0]
    low, high = math.floor(math.log2(min(every))), math.ceil(math.log2(max(every)))
    left, width, step = 270, 480, 18
    bottom = 50 + step * len(points)

    def across(ratio):
        return left + width * (math.log2(ratio) - low) / max(1, high - low)

    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {left + width + 30} {bottom + 20}" '
        f'font-family="sans-serif" font-size="12" fill="#808080">',
        f'<text x="10" y="14">{title}</text>',
    ]
    for number, server in enumerate(servers):
        x = 10 + 120 * number
        svg.append(
            f'<circle cx="{x + 4}" cy="30" r="4" fill="{COLOURS[number % len(COLOURS)]}"/><text x="{x + 12}" y="34">'
            f"{server}</text>"
        )
    for power in range(low, high + 1):
        x, wide = across(2.0**power), 2 if power == 0 else 0.5
        label = str(2**power) if power >= 0 else f"1/{2**-power}"
        svg.append(
            f'<path d="M{x:.0f} 44V{bottom}" stroke="#808080" stroke-width="{wide}"/>'
            f'<text x="{x:.0f}" y="{bottom + 14}" text-anchor="middle">{label}</text>'
        )
    for line, (name, row) in enumerate(points.items()):
        y = 56 + step * line
        svg.append(f'<text x="{left - 10}" y="{y + 4}" text-anchor="end">{name}</text>')
        svg += [
            f'<circle cx="{across(row[server]):.0f}" cy="{y}" r="4" fill="{COLOURS[number % len(COLOURS)]}"/>'
            for number, server in enumerate(servers)
            if row.get(server)
        ]
    return "\n".join([*svg, "</svg>"]) + "\n"
