"""Produces a record with each of confluent-kafka's serializers: produce.py BOOTSTRAP URL TOPIC"""

import json
import sys
from datetime import datetime, timezone
from decimal import Decimal

from confluent_kafka import Producer
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry import record_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from order_pb2 import Order

bootstrap, url, topic = sys.argv[1:]
registry = SchemaRegistryClient({"url": url})
producer = Producer({"bootstrap.servers": bootstrap})
config = {"subject.name.strategy": record_subject_name_strategy}
placed_at = datetime(2026, 1, 31, 12, tzinfo=timezone.utc)


def produce(serializer, value):
    context = SerializationContext(topic, MessageField.VALUE)
    producer.produce(topic, serializer(value, context), partition=0)


def avro_record(name, /, **fields):
    fields = [{"name": name, "type": type} for name, type in fields.items()]
    return json.dumps({"type": "record", "name": name, "fields": fields})


registry.register_schema("customer", Schema(avro_record("avro.Customer", name="string"), "AVRO"))
order = avro_record(
    "avro.Order",
    id="long",
    customer="avro.Customer",
    placed_at={"type": "long", "logicalType": "timestamp-millis"},
    total={"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    note=["null", "string"],
)
schema = Schema(order, "AVRO", [SchemaReference("avro.Customer", "customer", 1)])
value = {"id": 1, "customer": {"name": "Ada"}, "placed_at": placed_at, "total": Decimal("12.30")}
produce(AvroSerializer(registry, schema, conf=config), {**value, "note": None})

message = Order(id=2, customer={"name": "Ada"}, placed_at=placed_at, items={"pear": 3})
message.total.units = 12
produce(ProtobufSerializer(Order, registry, conf=config), message)

schema = json.dumps({"title": "json.Order", "type": "object", "required": ["id"]})
produce(JSONSerializer(schema, registry, conf=config), {"id": 3, "customer": "Ada"})

assert producer.flush(30) == 0
