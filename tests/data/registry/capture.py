"""Prints records.json. See README.md."""
import base64
import json
import math
import pathlib
import tempfile
from decimal import Decimal

from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, message_factory
from grpc_tools import protoc

client = SchemaRegistryClient.new_client({"url": "mock://"})
schemas, records = {}, {}


def capture(name, serializer, value, schema_type, schema):
    payload = serializer(value, SerializationContext("payments", MessageField.VALUE))
    schemas[int.from_bytes(payload[1:5], "big")] = {"schemaType": schema_type, "schema": schema}
    records[name] = base64.b64encode(payload).decode()


def field(name, type, **rest):
    return {"name": name, "type": type, **rest}


def record(name, *fields):
    return {"type": "record", "name": name, "fields": fields}


def avro(name, fields, value):
    schema = json.dumps(record("shop.Paid", *fields))
    capture(name, AvroSerializer(client, schema), value, "AVRO", schema)


def protobuf(name, fields, **values):
    schema = 'syntax = "proto3"; package shop; message Other {} message Paid { %s }' % fields
    with tempfile.TemporaryDirectory() as folder:
        pathlib.Path(folder, "paid.proto").write_text(schema)
        protoc.main(["protoc", f"-I{folder}", f"-o{folder}/set", "paid.proto"])
        files = descriptor_pb2.FileDescriptorSet.FromString(pathlib.Path(folder, "set").read_bytes())
    paid = message_factory.GetMessages(files.file)["shop.Paid"]
    capture(name, ProtobufSerializer(paid, client), paid(**values), "PROTOBUF", schema)


money = {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}
v1 = [field("id", "string"), field("kind", "string"), field("amount", money), field("score", "double")]
v2 = v1 + [
    field("note", ["null", "string"], default=None),
    field("currency", "string", default="EUR"),
    field("rate", "float", default=0.1),
    field("weight", "double", default=1),
    field("tags", {"type": "array", "items": "string"}, default=[]),
    field("origin", record("Origin", field("shop", "int")), default={"shop": 1}),
    field("fee", money, default="\0"),
]
paid = {"id": "a", "kind": "paid", "amount": Decimal("19.99"), "score": math.nan}
avro("avro", v1, paid)
avro("avro_v2", v2, {**paid, "fee": Decimal(0)})
avro("avro_changed", v2, {**paid, "fee": Decimal(0), "currency": "USD"})

wide = {"type": "fixed", "name": "Wide", "size": 16, "logicalType": "decimal", "precision": 38, "scale": 18}
avro("avro_nested", [
    field("id", "string"),
    field("wide", wide),
    field("lines", {"type": "array", "items": record("Line", field("price", ["null", money]))}),
    field("taxes", {"type": "map", "values": "Wide"}),
    field("floats", {"type": "array", "items": "float"}),
], {
    "id": "n",
    "wide": Decimal("12345678901234567890.123456789012345678"),
    "lines": [{"price": Decimal("-0.05")}, {"price": Decimal(0)}, {"price": None}],
    "taxes": {"vat": Decimal("1e-18")},
    "floats": [0.1, math.inf, -math.inf],
})
avro("avro_recursive", [field("next", ["null", "Paid"])], {"next": None})
flag = record("Flag", field("long_name_" * 50, "boolean"))
avro("avro_flags", [field("flags", {"type": "array", "items": flag})], {"flags": []})

v1 = "int64 id = 1; string kind = 2; float amount = 3; double score = 4;"
paid = {"kind": "paid", "amount": 19.99, "score": math.nan}
protobuf("protobuf", v1, id=7, **paid)
protobuf("protobuf_without_id", v1, **paid)
protobuf("protobuf_v2", v1 + " string note = 5;", id=7, **paid)
protobuf("protobuf_changed", v1 + " string note = 5;", id=7, note="late", **paid)

for name, added in [("json", {}), ("json_v2", {"note": None}), ("json_changed", {"note": "late"})]:
    paid = {"id": "j", "kind": "paid", "amount": 19.99, "score": 1, **added}
    schema = json.dumps({"title": "Paid", "type": "object", "properties": {key: {} for key in paid}})
    capture(name, JSONSerializer(schema, client), paid, "JSON", schema)

print(json.dumps({"schemas": schemas, "records": records}, indent=1))
