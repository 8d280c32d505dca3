"""Prints the messages that the CloudEvents SDK and Celery produce, one JSON object per line."""

import json
from datetime import datetime

from celery import Celery
from cloudevents.core.bindings import http, kafka
from cloudevents.core.v1.event import CloudEvent
from cloudevents.v1 import http as v1_http, kafka as v1_kafka


def show(case, via, headers, body):
    def text(value):  # One character per byte.
        return value.decode("latin-1") if isinstance(value, bytes) else str(value)

    headers = {name: text(value) for name, value in headers.items() if value is not None}
    print(json.dumps({"case": case, "via": via, "headers": headers, "body": text(body)}))


ORDER = {"order": "o-1", "total": 19.99, "serial": 2**70 + 1}
for case, content_type, data in [
    ("json", "application/json", ORDER),
    ("untyped", None, ORDER),
    ("serialized", "application/json", json.dumps(ORDER)),
    ("text", "text/plain", "hello"),
    ("string", None, "hello"),
    ("bytes", "application/octet-stream", b"\x00\xff"),
    ("empty", None, None),
]:
    attributes = {"id": case, "source": "/shop", "type": "paid", "subject": "o 1", "specversion": "1.0"}
    if content_type:
        attributes["datacontenttype"] = content_type
    # Each message is a new event object, so the SDK gives it a new `time`.
    for mode in ["binary", "structured"]:
        sent = getattr(kafka, f"to_{mode}_event")(CloudEvent(dict(attributes), data))
        show(case, f"kafka {mode}", sent.headers, sent.value)
        sent = getattr(http, f"to_{mode}_event")(CloudEvent(dict(attributes), data))
        show(case, f"http {mode}", sent.headers, sent.body)
        if not content_type:  # The older Kafka API requires one.
            continue
        marshaller = None if case == "json" else lambda data: data
        sent = getattr(v1_kafka, f"to_{mode}")(v1_http.CloudEvent(attributes, data), marshaller)
        show(case, f"v1 kafka {mode}", sent.headers, sent.value)

app = Celery(broker="memory://")
app.conf.timezone = "Asia/Kolkata"
app.send_task("remind", [1], eta=datetime(2101, 1, 1, 5, 30, 0, 5, app.timezone), headers={"origin": "shop"})
sent = app.connection().SimpleQueue("celery").get()
show("eta", "celery", sent.headers, sent.body)
