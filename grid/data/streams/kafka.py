"""The Kafka source of `grid.windows`, which aggregates a stream's records by time window.

Each read is a task that uses the package confluent-kafka.

The offsets are never committed to the broker. They are saved in the job's checkpoint together with
the aggregates of the unfinished time windows. After a failure, the offsets therefore always match
those aggregates.

A position is a plain dict from partitions to offsets, and a read needs nothing else from the reads
before it. Machines can therefore take turns at reading one stream, and at running its script.

An attempt to read gives a whole batch or nothing, so a failed one can simply be repeated. Kafka has
dozens of transient errors, and librdkafka doesn't mark them for consumers. We therefore retry every
error for a limited time, and list only those that are probably permanent, such as a wrong password
(`REFUSALS`).
"""

from __future__ import annotations

import importlib
import os
import re
import threading
import time
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from grid.data.streams.batch import BATCH_BYTES, WAIT_S, Batch
from grid.data.streams.kafka_backlog import Backlog, Offsets

CONNECT_S: Final = 15.0
"""The time for which a stream's first read is retried, and for which an attempt awaits a broker."""
RECONNECT_S: Final = 300.0
"""The time for which every later read is retried. It is long because brokers may be restarting."""
RETRY_S: Final = 0.25
"""The pause after the first failed attempt. It doubles each time, up to `CONNECT_S`."""
REFUSALS_MAX: Final = 4
"""The number of refusals that end a later read. A broker that stops in the middle of a login looks
like one that refuses it. The first read ends at the first refusal.
"""
IDLE_S: Final = 30.0
"""The time for which a process keeps its connections for the next read. A login costs the brokers
far more than a read, and a busy stream reads several times a second.
"""
MESSAGES_MAX: Final = 5_000
"""The largest number of messages that one call takes from the Kafka client."""
BACKLOG_BYTES_MAX: Final = 8 * BATCH_BYTES
"""The size at which a read stops waiting for a message from every partition. Only many partitions
with large messages reach it.
"""
POLL_S: Final = 0.01
SETTINGS: Final = {
    # The client requires a group id, although it never joins a group.
    "group.id": "peergrid",
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "error",
    "fetch.wait.max.ms": 100,
    # A batch takes a little from each partition, and whatever else was fetched is thrown away.
    "max.partition.fetch.bytes": BATCH_BYTES // 16,
    "queued.max.messages.kbytes": BATCH_BYTES >> 10,
    "log_level": 0,
}

_LOGIN: Final = (
    "The login failed: check sasl.mechanism, sasl.username and sasl.password in the URL, "
    "where + is written %2B and & is written %26"
)
REFUSALS: Final = {
    "_AUTHENTICATION": _LOGIN,
    "SASL_AUTHENTICATION_FAILED": _LOGIN,
    "_SSL": (
        "The TLS connection failed: check that the port expects TLS and that the broker's "
        "certificate names its host. Add ssl.ca.location=FILE to the URL for a private authority, "
        "or ssl.certificate.location and ssl.key.location if the broker asks for a certificate"
    ),
    "TOPIC_AUTHORIZATION_FAILED": (
        "The account has no right to read the topic: ask for the operations Read and Describe on "
        "it, or give another sasl.username in the URL"
    ),
    "TOPIC_EXCEPTION": "A topic's name has only letters, digits and the characters . _ -",
}
"""The advice for each error that is probably permanent, by librdkafka's name for the error."""
NO_ANSWER: Final = ("_RESOLVE", "_TRANSPORT", "_ALL_BROKERS_DOWN", "_TIMED_OUT")
"""The errors that mean that a broker didn't answer, with the most telling one first."""
UNREACHABLE: Final = (
    "Check that the brokers are running, that the job was submitted with --network, and that "
    "security.protocol in the URL is what the port expects: PLAINTEXT (the default), SSL, "
    "SASL_PLAINTEXT or SASL_SSL"
)

_idle: dict[str, tuple[_Connection, threading.Timer]] = {}
"""The connections that wait for the next read, by URL, each with the timer that will close it."""


def read(url: str, follow: bool, position: Offsets | None) -> Batch:
    """Return the values of the next messages of the topic at `url`.

    `position` maps partitions to offsets, and None is the oldest message that the brokers have. If
    `follow` is true and there are no new messages, wait up to `WAIT_S` for some.

    Raises ValueError for a malformed URL, ModuleNotFoundError without confluent-kafka, and OSError
    if the topic can't be read or has lost messages that were not read yet.
    """
    connection = _take_idle(url) or _Connection(url)
    try:
        batch = connection.read(follow, position)
    except BaseException:
        connection.close()
        raise
    # Keep the connection for the next read, in place of any that was stored meanwhile.
    _close_idle(url)
    timer = threading.Timer(IDLE_S, _close_idle, [url])
    timer.daemon = True
    _idle[url] = connection, timer
    timer.start()
    return batch


def _take_idle(url: str) -> _Connection | None:
    if (idle := _idle.pop(url, None)) is None:
        return None
    connection, timer = idle
    timer.cancel()
    return connection


def _close_idle(url: str) -> None:
    if connection := _take_idle(url):
        connection.close()


class _Connection:
    """A Kafka client for one topic. It fetches messages only during a call of `read`."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._topic = parts.path.strip("/")
        self._brokers = parts.netloc
        if not self._brokers or not self._topic or "@" in self._brokers:
            raise ValueError(
                "a Kafka source must have the form kafka://HOST:PORT/TOPIC, "
                "or kafka://HOST:PORT/TOPIC?SETTING=VALUE&... with a login or other settings"
            )
        try:
            self._kafka = importlib.import_module("confluent_kafka")
        except ModuleNotFoundError:
            raise ModuleNotFoundError(
                "reading Kafka needs a package: grid submit --with confluent-kafka"
            ) from None
        self._settings = settings = {**SETTINGS, "bootstrap.servers": self._brokers}
        # The following setting needs librdkafka 2.2.
        if self._kafka.libversion()[1] >= 0x02020000:
            # By default, the client pauses for a second whenever its queue has been full.
            settings["fetch.queue.backoff.ms"] = 10
        # `_unset` lists the variables in the URL that are not set. A password may really begin with
        # "$", so they are no error by themselves, and only change the advice of `_failure`.
        self._unset: list[str] = []
        for name, value in parse_qsl(parts.query):
            settings[name] = os.path.expandvars(value)
            variable = re.fullmatch(r"\$\{?(\w+)\}?", value)
            if variable and variable[1] not in os.environ:
                self._unset.append(variable[1])
        self._connect()

    def _connect(self) -> None:
        """Create the client. Raises OSError if it rejects the settings."""
        # The client reports the errors of its connections to a callback, and only during `poll` or
        # `consume`. `_reports` keeps the latest error of each name, for `_cause`.
        reports: dict[str, Any] = {}
        self._reports = reports
        try:
            self._consumer = self._kafka.Consumer(
                {**self._settings, "error_cb": lambda error: reports.update({error.name(): error})}
            )
        except self._kafka.KafkaException as error:
            raise self._failure(
                error.args[0].str(),
                "Check the settings in the URL. A file that they name must exist on the machine "
                "that reads, in the job's folder or in one that `grid set --share` names",
            ) from None

    def close(self) -> None:
        self._consumer.close()

    def read(self, follow: bool, position: Offsets | None) -> Batch:
        """Return the next batch. Retry failed attempts, and raise OSError on giving up."""
        is_first_read = position is None
        retry_limit_s = CONNECT_S if is_first_read else RECONNECT_S
        deadline_s = time.monotonic() + retry_limit_s
        pause_s = RETRY_S
        refusals = 0
        # `poll` delivers queued errors to `_reports`. Discard those from before this read.
        self._consumer.poll(0)
        self._reports.clear()
        while True:
            try:
                # A failed login shows only after the request has timed out (see `_cause`). The
                # timeout therefore starts short, and grows with each attempt.
                return self._fetch(self._offsets(position, min(4 * pause_s, CONNECT_S)), follow)
            except self._kafka.KafkaException as raised:
                error = self._cause(raised.args[0])
            name = error.name()
            if name in REFUSALS:
                refusals += 1
                if is_first_read or refusals == REFUSALS_MAX:
                    raise self._failure(error.str(), REFUSALS[name])
            elif is_first_read and name == "UNKNOWN_TOPIC_OR_PART":
                raise self._failure(error.str(), "Check the topic's name, or create the topic")
            if (remaining_s := deadline_s - time.monotonic()) <= 0:
                advice = UNREACHABLE if name in NO_ANSWER else "Check the brokers and the topic"
                raise self._failure(
                    f"{error.str()}, still after {retry_limit_s:g} seconds",
                    REFUSALS.get(name, advice),
                )
            # The same client would hide repeated errors, and remember a topic's old state.
            self.close()
            time.sleep(min(pause_s, remaining_s))
            self._connect()
            pause_s = min(2 * pause_s, CONNECT_S)

    def _offsets(self, position: Offsets | None, timeout_s: float) -> Offsets:
        """Return the offset at which to start in each partition. Raises KafkaException."""
        topic = self._consumer.list_topics(self._topic, timeout_s).topics[self._topic]
        if topic.error is not None:
            raise self._kafka.KafkaException(topic.error)
        # Every partition that was read before must still exist. A first read needs partition 0.
        for partition in position or [0]:
            if partition not in topic.partitions:
                raise self._kafka_error(
                    "UNKNOWN_TOPIC_OR_PART", f"partition {partition} doesn't exist"
                )
        for partition, metadata in topic.partitions.items():
            if metadata.leader < 0:
                raise self._kafka_error(
                    "LEADER_NOT_AVAILABLE", f"partition {partition} has no leader"
                )
        # A partition that was added while the stream ran began at 0. Asking for this offset shows
        # whether retention has deleted some of its messages.
        start = 0 if position else self._kafka.OFFSET_BEGINNING
        return dict.fromkeys(sorted(topic.partitions), start) | (position or {})

    def _fetch(self, offsets: Offsets, follow: bool) -> Batch:
        """Collect one batch. Raises KafkaException, or OSError if messages were lost."""
        consumer = self._consumer
        # `backlog` holds the messages fetched so far, and chooses those that fit into the batch.
        # Its second argument gives the offset at which a partition ends.
        backlog = Backlog(
            offsets,
            lambda partition: consumer.get_watermark_offsets(self._at(partition), cached=True)[1],
        )
        consumer.incremental_assign([self._at(*each) for each in offsets.items()])
        try:
            began_s = last_progress_s = time.monotonic()
            while backlog.size < BACKLOG_BYTES_MAX:
                silent_count = len(backlog.silent)
                if messages := consumer.consume(MESSAGES_MAX, POLL_S):
                    self._add(backlog, messages)
                    # Stop fetching the partitions whose further messages can't fit the batch.
                    if full_partitions := backlog.trim():
                        consumer.incremental_unassign(
                            [self._at(partition) for partition in full_partitions]
                        )
                now_s = time.monotonic()
                # A partition is silent until it has given a message or its end. The batch waits for
                # all of them, and fails if no further one answers for `CONNECT_S`.
                if not backlog.silent:
                    # Complete means that each partition has reached its end, or has more than fits.
                    # With `follow`, an empty batch still waits for messages.
                    done = backlog.is_complete() and (backlog.size or not follow)
                    if done or now_s - began_s > WAIT_S:
                        break
                elif len(backlog.silent) < silent_count:
                    last_progress_s = now_s
                elif now_s - last_progress_s > CONNECT_S:
                    raise self._kafka_error(
                        "_TIMED_OUT", f"the broker of partition {min(backlog.silent)} is silent"
                    )
        finally:
            consumer.unassign()
        return backlog.batch()

    def _add(self, backlog: Backlog, messages: list[Any]) -> None:
        """Add `messages` to `backlog`. The client delivers its errors as messages, too."""
        for message in messages:
            if (error := message.error()) is None:
                backlog.add(message)
            elif error.name() == "_PARTITION_EOF":
                backlog.reach_end(message.partition(), message.offset())
            elif error.name() == "_AUTO_OFFSET_RESET":
                raise self._lost_messages_error(message.partition(), message.offset())
            # The client looks for its group's coordinator, but reading needs no right to the group.
            elif error.name() != "GROUP_AUTHORIZATION_FAILED":
                raise self._kafka.KafkaException(error)

    def _cause(self, error: Any) -> Any:
        """Return the error that best explains why an attempt ended with `error`.

        A request only times out if its connection fails. The reason is reported separately.
        """
        self._consumer.poll(0)
        if error.name() in NO_ANSWER:
            for name in (*REFUSALS, *NO_ANSWER):
                if name in self._reports:
                    return self._reports[name]
        return error

    def _lost_messages_error(self, partition: int, offset: int) -> OSError:
        """Return the error for an offset that the broker lacks. Raises KafkaException."""
        low, high = self._consumer.get_watermark_offsets(self._at(partition), CONNECT_S)
        what = f"offset {offset} of partition {partition} is out of range"
        if offset < low:
            return self._failure(
                f"{what}, because the messages before offset {low} were deleted unread",
                "Increase the topic's retention, or add auto.offset.reset=earliest to the URL to "
                "skip deleted messages",
            )
        return self._failure(
            f"{what}, because the partition ends at offset {high}",
            "The topic was created anew or has lost its newest messages: start the job again",
        )

    def _failure(self, what: str, advice: str) -> OSError:
        """Return the error for the user. An unset variable in the URL replaces `advice`."""
        if self._unset:
            advice = (
                f"The URL names the variable {self._unset[0]}, which is not set in the task: "
                f"pass it with `grid submit --env {self._unset[0]}`"
            )
        return OSError(
            f"the topic {self._topic} at {self._brokers} can't be read: {what}. {advice}."
        )

    def _kafka_error(self, name: str, text: str) -> Exception:
        """Return a KafkaException with the error that librdkafka calls `name`."""
        kinds = self._kafka.KafkaError
        error: Exception = self._kafka.KafkaException(kinds(getattr(kinds, name), text))
        return error

    def _at(self, *partition_and_offset: int) -> Any:
        """Return the client's object for a partition of the topic, with an offset if given."""
        return self._kafka.TopicPartition(self._topic, *partition_and_offset)
