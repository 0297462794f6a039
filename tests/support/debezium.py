"""Debezium itself, in a process of its own: what outbox_debezium has printed, run as it would be.

``python -m tests.support.debezium connect FILE SERVERS`` starts a worker of Kafka Connect and gives it the connector.
``… server FILE`` runs the connector in Debezium's engine, as Debezium Server does: that is not in the registry, so the
mapping of its settings and its two sinks are written here after its source.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import jpype
import pika
from pydbzengine import BasePythonChangeHandler, DebeziumEngine
from pydbzengine.engine.jvm import ensure_jvm_started

_SERIALIZED = ("key", "value", "header")

#: It lives for seconds: the optimising compiler would cost more than it gains.
_JVM = ["-Xmx400m", "-XX:TieredStopAtLevel=1"]


def server_properties(text: str) -> dict[str, str]:
    """What the file says, with its references to the environment resolved."""
    lines = (line.replace("\\\\", "\\").split("=", 1) for line in text.splitlines())
    return {name: os.path.expandvars(value) for name, value in lines}


def engine_properties(properties: dict[str, str]) -> dict[str, str]:
    """The settings of the engine, named as Debezium Server names them."""
    found = {
        "name": "server",
        "offset.storage": "org.apache.kafka.connect.storage.FileOffsetBackingStore",
    }
    for name, value in properties.items():
        section, _, rest = name.removeprefix("debezium.").partition(".")
        if section == "source":
            found[rest] = value
        elif section == "format" and "." in rest:
            part, _, option = rest.partition(".")
            found[f"{part}.converter.{option}"] = value
        elif section.startswith("transforms"):
            found[name.removeprefix("debezium.")] = value
    return found


class RabbitMQSink(BasePythonChangeHandler):
    """As io.debezium.server.rabbitmq.RabbitMqStreamChangeConsumer sends a batch."""

    def __init__(self, options: dict[str, str]) -> None:
        connection = {
            name.removeprefix("connection."): value
            for name, value in options.items()
            if name.startswith("connection.")
        }
        self._exchange = options["exchange"]
        assert options["routingKey.source"] == "topic"
        self._parameters = pika.ConnectionParameters(
            connection["host"],
            int(connection["port"]),
            connection["virtual.host"],
            pika.PlainCredentials(connection["username"], connection["password"]),
        )

    def handleJsonBatch(self, records: Any) -> None:
        with pika.BlockingConnection(self._parameters) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            for record in records:
                headers = {str(each.getKey()): str(each.getValue()) for each in record.headers()}
                channel.basic_publish(
                    self._exchange,
                    str(record.destination()),
                    str(record.value()).encode(),
                    pika.BasicProperties(headers=headers, delivery_mode=2),
                )


class KafkaSink(BasePythonChangeHandler):
    """As io.debezium.server.kafka.KafkaChangeConsumer sends a batch."""

    def __init__(self, options: dict[str, str]) -> None:
        made = jpype.JClass("org.apache.kafka.clients.producer.KafkaProducer")
        self._producer = made(
            _java_map(
                {
                    name.removeprefix("producer."): value
                    for name, value in options.items()
                    if name.startswith("producer.")
                }
            )
        )

    def handleJsonBatch(self, records: Any) -> None:
        record_class = jpype.JClass("org.apache.kafka.clients.producer.ProducerRecord")
        headers_class = jpype.JClass("org.apache.kafka.common.header.internals.RecordHeaders")
        sent = []
        for record in records:
            headers = headers_class()
            for each in record.headers():
                headers.add(each.getKey(), each.getValue().getBytes("UTF-8"))
            sent.append(
                self._producer.send(
                    record_class(
                        record.destination(), None, None, record.key(), record.value(), headers
                    )
                )
            )
        for each in sent:
            each.get()


class EngineWithHeaders(DebeziumEngine):
    """Converts the headers to JSON too, as Debezium Server does. The package has no option for that."""

    def _resolve_format(self) -> Any:
        as_json = jpype.JClass("io.debezium.engine.format.Json").class_
        formats = jpype.JClass("io.debezium.engine.format.KeyValueHeaderChangeEventFormat")
        return formats.of(as_json, as_json, as_json)


def run_server(properties: dict[str, str]) -> None:
    ensure_jvm_started(jvm_opts=_JVM)
    kind = properties["debezium.sink.type"]
    prefix = f"debezium.sink.{kind}."
    options = {n.removeprefix(prefix): v for n, v in properties.items() if n.startswith(prefix)}
    sink = RabbitMQSink(options) if kind == "rabbitmq" else KafkaSink(options)
    assert {properties[f"debezium.format.{part}"] for part in _SERIALIZED} == {"json"}
    EngineWithHeaders(engine_properties(properties), sink).run()


def run_connect(connector: dict[str, Any], servers: str) -> None:
    """A worker of Kafka Connect, without its HTTP interface, which lacks a library here."""
    ensure_jvm_started(jvm_opts=_JVM)
    runtime = "org.apache.kafka.connect.runtime"
    settings = _java_map(
        {
            "bootstrap.servers": servers,
            "key.converter": "org.apache.kafka.connect.json.JsonConverter",
            "value.converter": "org.apache.kafka.connect.json.JsonConverter",
            "offset.storage.file.filename": "offsets.dat",
            "offset.flush.interval.ms": "1000",
            "plugin.discovery": "service_load",
            "config.providers": "env",
            "config.providers.env.class": "org.apache.kafka.common.config.provider.EnvVarConfigProvider",
        }
    )
    plugins = jpype.JClass(f"{runtime}.isolation.Plugins")(settings)
    plugins.compareAndSwapWithDelegatingLoader()
    config = jpype.JClass(f"{runtime}.standalone.StandaloneConfig")(settings)
    converter = plugins.newInternalConverter(
        True, "org.apache.kafka.connect.json.JsonConverter", _java_map({"schemas.enable": "false"})
    )
    offsets = jpype.JClass("org.apache.kafka.connect.storage.FileOffsetBackingStore")(converter)
    offsets.configure(config)
    policies = "org.apache.kafka.connect.connector.policy"
    policy = jpype.JClass(f"{policies}.AllConnectorClientConfigOverridePolicy")()
    time = jpype.JClass("org.apache.kafka.common.utils.Time").SYSTEM
    worker = jpype.JClass(f"{runtime}.Worker")("worker", time, plugins, config, offsets, policy)
    herder = jpype.JClass(f"{runtime}.standalone.StandaloneHerder")(worker, "cluster", policy)
    herder.start()
    made = jpype.JClass("org.apache.kafka.connect.util.FutureCallback")()
    named = _java_map({"name": connector["name"], **connector["config"]})
    herder.putConnectorConfig(connector["name"], named, False, made)
    made.get()
    sys.stdin.read()


def _java_map(values: dict[str, str]) -> Any:
    made = jpype.JClass("java.util.HashMap")()
    for name, value in values.items():
        made.put(name, value)
    return made


if __name__ == "__main__":
    how, file, *others = sys.argv[1:]
    written = Path(file).read_text(encoding="utf-8")
    os.chdir(tempfile.mkdtemp(dir=Path(file).parent))
    Path("data").mkdir()
    if how == "server":
        run_server(server_properties(written))
    else:
        run_connect(json.loads(written), *others)
