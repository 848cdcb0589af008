"""Looks up and formats the results of bench/compare."""

import math


def metric_rows(workload, metric, results):
    """Returns the values of one metric as {case: {server: {round: value}}}."""
    rows = {}
    for result in results:
        value = result.get("metrics", {}).get(metric)
        if result["workload"] == workload and value is not None:
            rows.setdefault(result["name"], {}).setdefault(result["server"], {})[result["round"]] = value
    return rows


def ratios(row, reference):
    """Returns Straum's value divided by the reference server's, for each round that has both."""
    ours, theirs = row.get("straum", {}), row.get(reference, {})
    return [ours[number] / theirs[number] for number in ours if theirs.get(number)]


def format_number(value):
    """Formats a value with three significant digits, keeping all digits of its integer part."""
    digits = 0 if value == 0 else max(0, 2 - math.floor(math.log10(abs(value))))
    return f"{value:,.{min(digits, 3)}f}"


def markdown_table(header, rows):
    lines = [header, ["---"] + ["--:"] * (len(header) - 1), *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n"
