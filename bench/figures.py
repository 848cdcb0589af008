"""Finds figures in the results of bench/compare, and writes them."""

import math


def rows_of(work, figure, results):
    """For each measurement, for each server, the figure in each round: {name: {server: {round: value}}}."""
    rows = {}
    for result in results:
        value = result.get("figures", {}).get(figure)
        if result["work"] == work and value is not None:
            rows.setdefault(result["name"], {}).setdefault(result["server"], {})[result["round"]] = value
    return rows


def ratios(servers, rival):
    """Ours to a rival's, in each round that has both."""
    ours, theirs = servers.get("straum", {}), servers.get(rival, {})
    return [ours[number] / theirs[number] for number in ours if theirs.get(number)]


def short(value):
    """Three digits, or all that stand before the point."""
    digits = 0 if value == 0 else max(0, 2 - math.floor(math.log10(abs(value))))
    return f"{value:,.{min(digits, 3)}f}"


def table(head, rows):
    lines = [head, ["---"] + ["--:"] * (len(head) - 1), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n"
