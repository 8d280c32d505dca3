"""Prints the descriptors of the Protobuf files that Confluent's clients bundle."""

import importlib
import pkgutil
import sys

from google.protobuf.descriptor_pb2 import FileDescriptorSet

CONFLUENT = "confluent_kafka.schema_registry.confluent"
PACKAGES = ["google.type", CONFLUENT, f"{CONFLUENT}.type", f"{CONFLUENT}.types"]


def main() -> None:
    known = FileDescriptorSet()
    for package in PACKAGES:
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__):
            if module.name.endswith("_pb2"):
                file = known.file.add()
                generated = importlib.import_module(f"{package}.{module.name}")
                generated.DESCRIPTOR.CopyToProto(file)
                file.ClearField("options")
    sys.stdout.buffer.write(known.SerializeToString())


if __name__ == "__main__":
    main()
