"""Checks that the topics and the table of failures hold exactly the committed rows, in the promised order.

Usage: check.py DIRECTORY

The directory has these files, with one item on each line:
  transactions  The output of application.py.
  ledger        TOPIC KEY VALUE of each committed row.
  failures      TOPIC KEY VALUE of each row in outbox.failures.
  records       PARTITION TOPIC KEY VALUE of each record, in the order of each partition.

Prints a line for each kind of anomaly, and exits with code 1 if there is any."""

import collections
import pathlib
import sys

Row = collections.namedtuple("Row", "topic key value")
Transaction = collections.namedtuple("Transaction", "produced_at committed_at")

MISSING_TOPIC = "missing"


def read_lines(name):
    return [line.split() for line in pathlib.Path(sys.argv[1], name).read_text().splitlines()]


def find_reordered(rows, transactions):
    """Yields the rows of one partition that come after a row which they must precede."""
    latest_production = 0
    last_of_key = {}
    for row in rows:
        name, version, index, _ = row.value.split("/")
        transaction = transactions[name]
        # The versions of a key are in the order in which their transactions held the account's lock.
        position = (int(version), int(index))
        if transaction.committed_at < latest_production or position < last_of_key.get(row.key, position):
            yield row
        latest_production = max(latest_production, transaction.produced_at)
        last_of_key[row.key] = position


def main():
    transactions = {name: Transaction(*map(float, times)) for name, *times in read_lines("transactions")}
    committed = {Row(*fields) for fields in read_lines("ledger")}
    failures = [Row(*fields) for fields in read_lines("failures")]
    partitions = collections.defaultdict(list)
    for partition, *fields in read_lines("records"):
        row = Row(*fields)
        partitions[row.topic, partition].append(row)
    records = [row for rows in partitions.values() for row in rows]

    counts = collections.Counter(records + failures)
    partition_counts = collections.Counter(key for rows in partitions.values() for key in {row[:2] for row in rows})
    anomalies = {
        "lost": committed - counts.keys(),
        "duplicate": [row for row, count in counts.items() if count > 1],
        "uncommitted": counts.keys() - committed,
        "wrongly rejected": [row for row in failures if row.topic != MISSING_TOPIC],
        "key in several partitions": [key for key, count in partition_counts.items() if count > 1],
        "reordered": [row for rows in partitions.values() for row in find_reordered(rows, transactions)],
    }
    print(f"{len(transactions):,} transactions, {len(records):,} records, {len(failures):,} rejected rows")
    for kind, found in anomalies.items():
        if found:
            print(f"{kind}: {len(found):,}, such as {str(next(iter(found)))[:120]}")
    sys.exit(any(anomalies.values()))


main()
