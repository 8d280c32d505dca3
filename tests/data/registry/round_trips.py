"""Prints round_trips.json: what Confluent's clients write and read back."""

import base64
import json
import tempfile
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any

from confluent_kafka.schema_registry import (
    Schema,
    SchemaReference,
    SchemaRegistryClient,
    header_schema_id_serializer,
    topic_subject_name_strategy,
)
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import (
    ProtobufDeserializer,
    ProtobufSerializer,
)
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, json_format
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc_tools import protoc  # type: ignore[import-untyped]

Json = dict[str, Any]

CLIENT = SchemaRegistryClient.new_client({"url": "mock://"})
RECORDS: dict[str, Json] = {}
# The text of each Protobuf schema, by the descriptor that the client registers.
SOURCES: dict[str, str] = {}


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def to_json(value: object) -> object:
    if isinstance(value, Message):
        return json_format.MessageToDict(value, preserving_proto_field_name=True)
    if isinstance(value, bytes):
        return list(value)
    if isinstance(value, Decimal | uuid.UUID):
        return str(value)
    raise TypeError(type(value))


def config(name: str) -> Json:
    conf: Json = {"subject.name.strategy": topic_subject_name_strategy}
    if name.endswith("_header"):
        conf["schema.id.serializer"] = header_schema_id_serializer
    return conf


def round_trip(name: str, writer: Any, reader: Any, value: object) -> None:
    headers: list[Any] = []
    context = SerializationContext("orders", MessageField.VALUE, headers)
    payload = writer(value, context)
    RECORDS[name] = {
        "payload": encode(payload),
        "header": encode(headers[0][1]) if headers else None,
        "value": reader(payload, context),
    }


def record(name: str, /, **fields: object) -> Json:
    members = [{"name": key, "type": kind} for key, kind in fields.items()]
    namespace, _, name = name.rpartition(".")
    schema = {"type": "record", "name": name, "fields": members}
    return {**schema, "namespace": namespace} if namespace else schema


def with_default(kind: object, default: object) -> Json:
    schema = record("shop.Order", a=kind)
    schema["fields"][0]["default"] = default
    return schema


def reference(name: str, schema: object, *refs: SchemaReference) -> SchemaReference:
    subject = f"types/{name} #1"
    registered = CLIENT.register_schema_full_response(
        subject, Schema(json.dumps(schema), "AVRO", list(refs))
    )
    return SchemaReference(name, subject, registered.version)


def avro(name: str, schema: object, value: object, *refs: SchemaReference) -> None:
    registered = Schema(json.dumps(schema), "AVRO", list(refs))
    writer = AvroSerializer(CLIENT, registered, conf=config(name))
    round_trip(f"avro_{name}", writer, AvroDeserializer(CLIENT), value)


def avro_references() -> None:
    def order(name: str, kind: object, value: object, *refs: SchemaReference) -> None:
        avro(name, record("shop.Order", a=kind), {"a": value}, *refs)

    city = {"city": "Ulm"}
    address = reference("shop.Address", record("shop.Address", city="string"))
    order("full_name", "shop.Address", city, address)
    order("short_name", "Address", city, address)
    order("optional", ["null", "shop.Address"], city, address)
    order("array", {"type": "array", "items": "shop.Address"}, [city], address)
    order("map", {"type": "map", "values": "shop.Address"}, {"k": city}, address)
    twice = record("Both", bill="shop.Address", Address="Address")
    order("used_twice", twice, {"bill": city, "Address": city}, address)
    user = reference("crm.User", record("crm.User", home="shop.Address"), address)
    order("transitive", "crm.User", {"home": city}, user)
    diamond = record("Both", user="crm.User", to="shop.Address")
    order("diamond", diamond, {"user": {"home": city}, "to": city}, user, address)
    dotted = {**record("Place", city="string"), "name": "geo.Place"}
    order("dotted_name", "geo.Place", city, reference("place.avsc", dotted))
    plain = reference("Plain", record("Plain", city="string"))
    avro("no_namespace", record("Order", a="Plain"), {"a": city}, plain)
    state = {"type": "enum", "name": "shop.State", "symbols": ["NEW", "PAID"]}
    order("enum", "shop.State", "PAID", reference("shop.State", state))
    money = {"type": "fixed", "name": "shop.Money", "size": 4}
    money |= {"logicalType": "decimal", "precision": 8, "scale": 2}
    order("fixed", "shop.Money", Decimal("19.99"), reference("shop.Money", money))
    node = reference("shop.Node", record("shop.Node", next=["null", "Node"]))
    order("recursive", "shop.Node", {"next": {"next": None}}, node)
    box = reference("shop.Box", record("shop.Box", lid=record("Lid", n="int")))
    inner = record("Both", box="shop.Box", lid="shop.Lid")
    order("inner_type", inner, {"box": {"lid": {"n": 1}}, "lid": {"n": 2}}, box)


def avro_oddities() -> None:
    avro("default_of_last_branch", with_default(["string", "null"], None), {"a": "x"})
    identifier = {"type": "string", "logicalType": "uuid"}
    avro("empty_uuid_default", with_default(identifier, ""), {"a": uuid.UUID(int=7)})
    avro("partial_default", with_default(record("N", n="int"), {}), {"a": {"n": 1}})
    names = record("db-1.2024.Order-Line", **{"unit-price": "int", "größe": "int"})
    avro("invalid_names", names, {"unit-price": 1, "größe": 2})
    avro("invalid_alias", {**record("Order", a="int"), "aliases": ["a-b"]}, {"a": 1})
    avro("error", {**record("shop.Oops", a="int"), "type": "error"}, {"a": 1})
    arrays = [{"type": "array", "items": kind} for kind in ["int", "string"]]
    avro("two_arrays", record("Order", a=arrays), {"a": ["x"]})
    misplaced = {"type": "array", "items": "int", "logicalType": "date"}
    avro("misplaced_logical_type", record("Order", a=misplaced), {"a": [1]})
    avro("bytes", {"type": "bytes"}, b"\x02ab")
    avro("string", {"type": "string"}, "text")
    # The body looks like a prefix with the schema ID 2.
    flags = record("Order", **dict.fromkeys("abcdef", "int"))
    avro("zeros_header", flags, {"a": 0, "b": 0, "c": 0, "d": 0, "e": 1, "f": 0})


def avro_unions() -> None:
    names = ["shop.Placed", "shop.Cancelled"]
    events = [record(name, n="long") for name in names]
    refs = [reference(name, event) for name, event in zip(names, events, strict=True)]
    evolved = ["null", record("shop.Lost", n="long"), *reversed(events)]
    enums = [{"type": "enum", "name": name, "symbols": ["X"]} for name in names]
    empty = with_default([record(name) for name in names], {})
    for suffix, name in zip(["placed", "cancelled"], names, strict=True):
        event = (name, {"n": 1})
        avro(f"root_{suffix}", events, event)
        avro(f"referenced_{suffix}", names, event, *refs)
        avro(f"wide_{suffix}", events, (name, {"n": 2**60 + 1}))
        avro(f"default_{suffix}", empty, {"a": (name, {})})
        for case, kind, value in [
            ("nested", events, event),
            ("items", {"type": "array", "items": events}, [event]),
            ("values", {"type": "map", "values": events}, {"k": event}),
            ("enums", enums, (name, "X")),
        ]:
            avro(f"{case}_{suffix}", record("shop.Order", a=kind), {"a": value})
    placed = (names[0], {"n": 1})
    avro("root_evolved", evolved, placed)
    avro("nested_evolved", record("shop.Order", a=evolved), {"a": placed})
    avro("root_changed", events, (names[0], {"n": 2}))
    avro("wide_changed", events, (names[0], {"n": 2**60 + 2}))


def compile_protobuf(sources: dict[str, str]) -> None:
    """Adds the files to the default pool, which has the client's built-in ones."""
    pool = descriptor_pool.Default()
    known = descriptor_pb2.FileDescriptorSet()
    for name in [
        "google/protobuf/descriptor",
        "google/protobuf/timestamp",
        "google/type/money",
        "confluent/meta",
        "confluent/type/decimal",
    ]:
        pool.FindFileByName(f"{name}.proto").CopyToProto(known.file.add())
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "in").write_bytes(known.SerializeToString())
        for name, source in sources.items():
            Path(folder, name).parent.mkdir(exist_ok=True)
            Path(folder, name).write_text(source)
        flags = [f"-I{folder}", f"--descriptor_set_in={folder}/in", f"-o{folder}/out"]
        protoc.main(["protoc", *flags, *sources])
        compiled = Path(folder, "out").read_bytes()
    for file in descriptor_pb2.FileDescriptorSet.FromString(compiled).file:
        added = pool.AddSerializedFile(file.SerializeToString())
        SOURCES[encode(added.serialized_pb)] = sources[file.name]


def protobuf() -> None:
    start = 'syntax = "proto3"; package shop; '
    compile_protobuf(
        {
            "shop/city.proto": start + "message City { string name = 1; }",
            "shop/home.proto": start
            + 'import "shop/city.proto"; message Home { City city = 1; }',
            "user.proto": start
            + 'import "shop/home.proto"; import "shop/city.proto"; '
            + "message User { Home home = 1; City born = 2; "
            + "message Pet { map<string, int32> toys = 1; } }",
            "price.proto": start
            + 'import "confluent/meta.proto"; import "confluent/type/decimal.proto"; '
            + "message Price { confluent.type.Decimal net = 1 [(confluent.field_meta) "
            + '= { params: [{ key: "scale", value: "2" }] }]; }',
            "fee.proto": start
            + 'import "google/type/money.proto"; '
            + 'import "google/protobuf/timestamp.proto"; message Fee { '
            + "google.type.Money sum = 1; google.protobuf.Timestamp at = 2; }",
            "old.proto": 'syntax = "proto2"; package shop; '
            + "message Old { required int32 n = 1 [default = 3]; }",
        }
    )
    city = {"name": "Ulm"}
    money = {"currency_code": "EUR", "units": 1, "nanos": 2}
    cases: list[tuple[str, str, Json]] = [
        ("references", "User", {"home": {"city": city}, "born": city}),
        ("nested", "User.Pet", {"toys": {"ball": 1}}),
        ("nested_header", "User.Pet", {"toys": {"ball": 1}}),
        ("decimal", "Price", {"net": {"value": b"\7\xcf", "precision": 4, "scale": 2}}),
        ("google_types", "Fee", {"sum": money, "at": {"seconds": 1}}),
        ("proto2", "Old", {"n": 1}),
    ]
    pool = descriptor_pool.Default()
    for name, message, fields in cases:
        kind: Any = GetMessageClass(pool.FindMessageTypeByName(f"shop.{message}"))
        writer = ProtobufSerializer(kind, CLIENT, config(name))
        reader = ProtobufDeserializer(kind, None, CLIENT)
        round_trip(f"protobuf_{name}", writer, reader, kind(**fields))
    # Protobuf's JSON mapping writes a 64-bit integer as a string.
    fee = RECORDS["protobuf_google_types"]
    fee["value"] = to_json(fee["value"])
    fee["value"]["sum"]["units"] = int(fee["value"]["sum"]["units"])


def json_schema() -> None:
    schema = json.dumps({"title": "Order", "type": "object"})
    for name in ["json_prefix", "json_header"]:
        writer = JSONSerializer(schema, CLIENT, conf=config(name))
        round_trip(name, writer, JSONDeserializer(None, None, CLIENT), {"a": 1})


def registered_schemas() -> list[Json]:
    schemas = []
    for subject in CLIENT.get_subjects():
        for version in sorted(CLIENT.get_versions(subject)):
            schema = CLIENT.get_version(subject, version).to_dict()
            if schema["schema"] in SOURCES:
                schema["source"] = SOURCES[schema["schema"]]
            schemas.append(schema)
    return schemas


def main() -> None:
    avro_references()
    avro_oddities()
    avro_unions()
    protobuf()
    json_schema()
    schemas = ",\n".join(map(json.dumps, registered_schemas()))
    records = ",\n".join(
        f'"{name}": {json.dumps(entry, default=to_json)}'
        for name, entry in RECORDS.items()
    )
    print(f'{{"schemas": [\n{schemas}\n], "records": {{\n{records}\n}}}}')


if __name__ == "__main__":
    main()
