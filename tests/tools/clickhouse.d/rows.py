"""Writes 100,000 rows into a topic and reads them into a table, with ClickHouse's Kafka engine. Arguments: BOOTSTRAP TOPIC."""
import sys
import time

from chdb.session import Session

bootstrap, topic = sys.argv[1:]
session = Session()


def sql(query):
    return (session.query(query, "TSV").data() or "").split()


sql("CREATE DATABASE d")
sql(f"""CREATE TABLE d.queue (n UInt64, text String) ENGINE = Kafka SETTINGS kafka_broker_list = '{bootstrap}',
    kafka_topic_list = '{topic}', kafka_group_name = '{topic}', kafka_format = 'JSONEachRow'""")
sql("CREATE TABLE d.rows (n UInt64, text String) ENGINE = MergeTree ORDER BY n")
sql("INSERT INTO d.queue SELECT number, repeat('x', number % 100) FROM numbers(100000)")
sql("CREATE MATERIALIZED VIEW d.view TO d.rows AS SELECT * FROM d.queue")

end = time.monotonic() + 120
while int(sql("SELECT count() FROM d.rows")[0]) < 100000 and time.monotonic() < end:
    time.sleep(0.5)
print(*sql("SELECT count(), uniqExact(n), sum(length(text)) FROM d.rows"))
sql("DROP TABLE d.queue")  # This leaves the group.
