"""The Kafka source of `grid.windows`, which aggregates a stream's records by time window.

Each read is a task that uses the package confluent-kafka.

The offsets are never committed to the broker. They are saved in the job's checkpoint together with
the aggregates of the unfinished time windows. After a failure, the offsets therefore always match
those aggregates.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import time
from collections.abc import Hashable
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from grid.data.streams.batch import BATCH_BYTES, WAIT_S, Batch

CONNECT_S: Final = 15.0
RECONNECT_S: Final = 300.0
"""The connection timeout for every read except the first. It is long because the brokers may be
restarting.
"""
MESSAGES_MAX: Final = 1_000
"""The largest number of messages that one call takes from the Kafka client."""
POLL_S: Final = 0.05
SETTINGS: Final = {
    # The client requires a group id, although it never joins a group.
    "group.id": "peergrid",
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "error",
    "fetch.wait.max.ms": 100,
    "queued.max.messages.kbytes": BATCH_BYTES >> 10,
    "log_level": 0,
}


def read(url: str, follow: bool, position: dict[int, int] | None) -> Batch:
    """Return the values of the next messages of the topic at `url`.

    `position` maps partitions to offsets. A partition that is not in `position` is read from its
    beginning. If `follow` is true and there are no new messages, wait up to `WAIT_S` for some.

    Raises ValueError for a malformed URL, ModuleNotFoundError without confluent-kafka, and OSError
    if the topic can't be read.
    """
    parts = urlsplit(url)
    topic = parts.path.strip("/")
    if not parts.netloc or not topic:
        raise ValueError("a Kafka source must have the form kafka://HOST:PORT/TOPIC")
    try:
        client = importlib.import_module("confluent_kafka")
    except ModuleNotFoundError:
        raise ModuleNotFoundError(
            "reading Kafka needs a package: grid submit --with confluent-kafka"
        ) from None
    given = {name: os.path.expandvars(value) for name, value in parse_qsl(parts.query)}
    try:
        with contextlib.closing(
            client.Consumer({**SETTINGS, "bootstrap.servers": parts.netloc, **given})
        ) as consumer:
            found = consumer.list_topics(
                topic, CONNECT_S if position is None else RECONNECT_S
            ).topics[topic]
            if found.error is not None:
                raise client.KafkaException(found.error)
            offsets = dict.fromkeys(found.partitions, client.OFFSET_BEGINNING) | (position or {})
            consumer.assign([client.TopicPartition(topic, *each) for each in offsets.items()])
            return _consume(client, consumer, offsets, follow)
    except client.KafkaException as error:
        raise OSError(
            f"the topic {topic} at {parts.netloc} can't be read: {error.args[0].str()}"
        ) from None


def _consume(client: Any, consumer: Any, offsets: dict[int, int], follow: bool) -> Batch:
    """Collect one batch from `consumer`, and advance `offsets` past its messages."""
    records: dict[Hashable, list[bytes]] = {}
    behind, size, began_s = dict.fromkeys(offsets), 0, time.monotonic()
    while size < BATCH_BYTES and (behind or (follow and not records)):
        if time.monotonic() - began_s > (WAIT_S if records or not behind else CONNECT_S):
            break
        for message in consumer.consume(MESSAGES_MAX, POLL_S):
            partition, error = message.partition(), message.error()
            if error is None:
                behind[partition], offsets[partition] = None, message.offset() + 1
                if (value := message.value()) is not None:
                    records.setdefault(partition, []).append(value)
                    size += len(value)
            elif error.code() == client.KafkaError._PARTITION_EOF:
                behind.pop(partition, None)
            else:
                raise client.KafkaException(error)
    return Batch(records, list(behind), offsets)
