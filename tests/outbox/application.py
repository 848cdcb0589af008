"""An application whose concurrent transactions commit, roll back and linger, until stdin is closed.

Usage: application.py DATABASE_URL

A transaction locks an account, and then inserts each record both into the table `ledger` and into the outbox. A value
is `TRANSACTION/VERSION/INDEX/PADDING`, with the version that the transaction gave its account. For each transaction,
the application prints its name, the time before it produced, and the time at which its commit was confirmed, if it was."""

import itertools
import random
import sys
import threading
import time

import psycopg

BUSY_WORKERS = 8
LINGERING_WORKERS = 3
BUSY_ACCOUNTS = 20
MAX_LINGER_S = 25
PAUSE_S = 0.02
BULK_RECORDS = 6_000  # More than one claim.
TOPICS = {"orders": 80, "payments": 19, "missing": 1}  # With their weights.

LOCK_ACCOUNT = """INSERT INTO accounts VALUES (%s, 1)
    ON CONFLICT (id) DO UPDATE SET version = accounts.version + 1 RETURNING version"""
PRODUCE = """WITH inserted AS (INSERT INTO ledger SELECT %s, %s, unnest(%s::text[]) RETURNING *)
    SELECT count(outbox.produce(topic, key, value)) FROM inserted"""

is_stopping = threading.Event()
output_lock = threading.Lock()


def report(name, produced_at, committed_at):
    with output_lock:
        print(name, produced_at, committed_at, flush=True)


def run_transaction(connection, name, account, linger_s):
    produced_at = time.monotonic()
    committed_at = float("inf")
    indexes = itertools.count()
    try:
        [version] = connection.execute(LOCK_ACCOUNT, [account]).fetchone()
        produced_at = time.monotonic()
        for _ in range(random.randint(1, 3)):
            [topic] = random.choices(list(TOPICS), list(TOPICS.values()))
            is_bulk = random.random() < 0.0005
            padding = "x" * 20_000 if not is_bulk and random.random() < 0.02 else ""
            values = [f"{name}/{version}/{next(indexes)}/{padding}" for _ in range(BULK_RECORDS if is_bulk else 1)]
            with connection.transaction(force_rollback=random.random() < 0.05):  # A savepoint.
                connection.execute(PRODUCE, [topic, str(account), values])
        is_stopping.wait(linger_s)
        if random.random() < 0.1:
            connection.rollback()
        else:
            connection.commit()
            committed_at = time.monotonic()
    finally:
        report(name, produced_at, committed_at)


def work(url, worker):
    is_lingering = worker >= BUSY_WORKERS
    numbers = itertools.count()
    while not is_stopping.wait(0.1):
        try:
            with psycopg.connect(url, connect_timeout=2, prepare_threshold=None) as connection:
                while not is_stopping.wait(PAUSE_S):
                    account = BUSY_ACCOUNTS + worker if is_lingering else random.randrange(BUSY_ACCOUNTS)
                    linger_s = MAX_LINGER_S * random.random() ** 3 if is_lingering else 0
                    run_transaction(connection, f"{worker}-{next(numbers)}", account, linger_s)
        except (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction):
            continue  # The ledger knows whether the transaction has committed.


def main():
    workers = range(BUSY_WORKERS + LINGERING_WORKERS)
    threads = [threading.Thread(target=work, args=(sys.argv[1], worker)) for worker in workers]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    has_lost_worker = not all(thread.is_alive() for thread in threads)
    is_stopping.set()
    for thread in threads:
        thread.join()
    sys.exit(has_lost_worker)


main()
