"""Tests the Kafka source of streams, with the real client and the broker of `kafka_broker.py`."""

from __future__ import annotations

import base64
import operator
import pickle
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from grid.data.streams import kafka, kafka_backlog, stream
from grid.data.streams.windowing import Rules, Window
from tests import PATIENCE_S
from tests.data import kafka_broker as codes
from tests.data.kafka_broker import Broker, Partition
from tests.doubles.certificates import self_signed
from tests.program import until

pytestmark = pytest.mark.slow


pytest.importorskip("confluent_kafka")

LOGIN = "?security.protocol=SASL_PLAINTEXT&sasl.mechanism=PLAIN&sasl.username=ada&sasl.password="
RULES = Rules(10, 10, 0, lambda line: (int(line), "k", int(line)), operator.add, "utf-8")
CHECKPOINT_OF_0_1_0 = """
gAWVcQEAAAAAAACMGGdyaWQuZGF0YS5zdHJlYW1zLnN0cmVhbZSMCV9Qcm9ncmVzc5STlCmBlH2UKIwIcG9zaXRpb26UfZQoSwBL
AksBSwJLAkr+////dYwEb3BlbpSMG2dyaWQuZGF0YS5zdHJlYW1zLndpbmRvd2luZ5SMC09wZW5XaW5kb3dzlJOUKYGUfZQojAt3
YXRlcm1hcmtfc5RHQCgAAAAAAACMBGxhdGWUSwCMBl9jZWxsc5R9lEsBfZSMAWuUaAiMBENlbGyUk5QpgZROfZQojAVjb3VudJRL
AowGZmlyc3RzlEsBjAV2YWx1ZZRLF3WGlGJzc4wJX2xhdGVzdF9zlEdAKAAAAAAAAIwNX3BhcnRpdGlvbnNfc5R9lHVijAhjb21w
bGV0ZZRdlGgIjAZXaW5kb3eUk5QpgZR9lCiMBXN0YXJ0lEsAjANlbmSUSwqMA2tleZRoEmgXSwJoGUsDdWJhjAlsYXRlX3RvbGSU
SwB1Yi4=
"""
"""A stream's progress after the events 1 and 11 in partition 0, a transaction with 2 and 12 in
partition 1, and nothing in partition 2.
"""


@pytest.fixture
def broker(monkeypatch):
    monkeypatch.setattr(kafka, "RETRY_S", 0.02)
    monkeypatch.setattr(kafka, "CONNECT_S", PATIENCE_S)
    monkeypatch.setattr(kafka, "WAIT_S", PATIENCE_S)
    monkeypatch.setattr(kafka, "IDLE_S", PATIENCE_S)
    monkeypatch.setitem(kafka.SETTINGS, "fetch.error.backoff.ms", 10)
    # The stream's tasks run in this process.
    monkeypatch.setattr(stream, "grid", SimpleNamespace(map=map))
    with Broker() as broker:
        yield broker
        for url in list(kafka._idle):
            kafka._close_idle(url)
        broker.shutdown()


@pytest.fixture
def small_batches(monkeypatch):
    for name, size in {"BATCH_BYTES": 4000, "EVEN_BYTES": 1000, "RUN_BYTES": 20}.items():
        monkeypatch.setattr(kafka_backlog, name, size)


def test_idle_transactional_partition_outlives_its_retention(broker):
    broker.partitions[0].commit(b"a", b"b")
    batch = kafka.read(broker.url, follow=False, position=None)
    assert batch.records == {0: [b"a", b"b"]}
    broker.partitions[0].expire()
    broker.partitions[0].commit(b"c")
    assert kafka.read(broker.url, follow=False, position=batch.position).records == {0: [b"c"]}


@pytest.mark.parametrize("number", [0, 1, 2], ids=["read before", "empty before", "added"])
def test_messages_that_retention_deleted_unread_are_noticed(broker, number):
    broker.partitions[0].write(b"a")
    position = kafka.read(broker.url, follow=False, position=None).position
    broker.partitions.append(Partition())
    broker.partitions[number].write(b"lost")
    broker.partitions[number].expire()
    broker.partitions[number].write(b"b")
    with pytest.raises(OSError, match=f"partition {number} .* deleted unread.*reset=earliest"):
        kafka.read(broker.url, follow=False, position=position)
    skipping = kafka.read(
        f"{broker.url}?auto.offset.reset=earliest", follow=False, position=position
    )
    assert skipping.records == {number: [b"b"]}


def test_stream_starts_at_the_oldest_message_and_skips_tombstones(broker):
    broker.partitions[0] = Partition(start=7, end=7)
    broker.partitions[0].write(b"a", None, b"", None)
    assert kafka.read(broker.url, follow=False, position=None) == (
        {0: [b"a", b""]},
        [],
        {0: 11, 1: 0},
    )


def test_topic_that_was_created_anew_is_noticed(broker):
    with pytest.raises(OSError, match=r"partition ends at offset 0\. The topic was created anew"):
        kafka.read(broker.url, follow=False, position={0: 5, 1: 0})


@pytest.mark.parametrize(
    ("request_kind", "code"),
    [
        (codes.METADATA, codes.NO_LEADER),
        (codes.METADATA, codes.UNKNOWN_TOPIC),
        (codes.FETCH, codes.REQUEST_TIMED_OUT),
        (codes.FETCH, codes.NETWORK_EXCEPTION),
    ],
)
def test_passing_errors_are_retried(broker, request_kind, code):
    broker.partitions[0].write(b"a", b"b")
    broker.errors[request_kind] += [code] * 3
    assert kafka.read(broker.url, follow=False, position={0: 1, 1: 0}).records == {0: [b"b"]}
    assert not broker.errors[request_kind]


def test_partition_without_a_leader_is_not_awaited_forever(broker, monkeypatch):
    broker.partitions[0].write(b"a")
    position = kafka.read(broker.url, follow=False, position=None).position
    broker.partitions[1].leader = -1
    monkeypatch.setattr(kafka, "RETRY_S", PATIENCE_S)
    monkeypatch.setattr(kafka, "RECONNECT_S", 0)
    with pytest.raises(OSError, match="partition 1 has no leader, still after 0 seconds"):
        kafka.read(broker.url, follow=True, position=position)


@pytest.mark.parametrize(
    ("request_kind", "code", "advice"),
    [
        (codes.METADATA, codes.UNKNOWN_TOPIC, "Check the topic's name"),
        (codes.METADATA, codes.TOPIC_DENIED, "no right to read the topic"),
        (codes.FETCH, codes.TOPIC_DENIED, "no right to read the topic"),
    ],
)
def test_missing_or_forbidden_topic_is_explained(broker, request_kind, code, advice):
    broker.partitions = [Partition()]
    broker.partitions[0].write(b"a")
    broker.errors[request_kind] += [code] * 1000
    with pytest.raises(OSError, match=advice):
        kafka.read(broker.url, follow=False, position=None)


def test_account_needs_no_right_to_a_group(broker):
    broker.errors[codes.COORDINATOR] += [codes.GROUP_DENIED] * 1000
    position = kafka.read(broker.url, follow=False, position=None).position
    denials = broker.errors[codes.COORDINATOR]
    until(
        lambda: kafka.read(broker.url, follow=False, position=position) and len(denials) < 1000,
        "a denial",
    )
    broker.partitions[0].write(b"a")
    assert kafka.read(broker.url, follow=True, position=position).records == {0: [b"a"]}


def test_failed_login_is_explained_without_the_password(broker, monkeypatch):
    broker.password, url = b"a+b", f"{broker.url}{LOGIN}$KAFKA_PASSWORD"
    with pytest.raises(OSError, match=r"not set in the task.*--env KAFKA_PASSWORD"):
        kafka.read(url, follow=False, position=None)
    monkeypatch.setenv("KAFKA_PASSWORD", "hunter2")
    monkeypatch.setattr(kafka, "REFUSALS_MAX", 2)
    for position in None, {0: 0, 1: 0}:
        with pytest.raises(OSError, match=r"Invalid password.*The login failed") as raised:
            kafka.read(url, follow=False, position=position)
        assert "hunter2" not in str(raised.value)
        assert "still after" not in str(raised.value)
    monkeypatch.setenv("KAFKA_PASSWORD", "a+b")
    assert kafka.read(url, follow=False, position=None).behind == []


def test_reads_share_a_connection_and_may_start_anywhere(broker):
    broker.partitions[0].write(b"a", b"b")
    url, broker.password = f"{broker.url}{LOGIN}x", b"x"
    kafka.read(url, follow=False, position=None)
    connection = kafka._idle[url][0]
    for offset, values in (1, [b"b"]), (0, [b"a", b"b"]):
        assert kafka.read(url, follow=False, position={0: offset, 1: 0}).records == {0: values}
    assert kafka._idle[url][0] is connection


def test_connection_is_closed_once_it_is_idle(broker):
    kafka.read(broker.url, follow=False, position=None)
    connection, timer = kafka._idle[broker.url]
    timer.function(*timer.args)
    assert not kafka._idle
    with pytest.raises(RuntimeError, match="closed"):
        connection.read(follow=False, position=None)


def test_unknown_certificate_is_explained(broker, tmp_path):
    broker.tls = self_signed(tmp_path)
    url = f"{broker.url}?security.protocol=SSL"
    with pytest.raises(OSError, match=r"certificate verify failed.*Add ssl.ca.location=FILE"):
        kafka.read(url, follow=False, position=None)
    with pytest.raises(OSError, match=r"ssl.ca.location.*must exist on the machine that reads"):
        kafka.read(f"{url}&ssl.ca.location={tmp_path}/missing", follow=False, position=None)
    assert (
        kafka.read(f"{url}&ssl.ca.location={tmp_path}/cert", follow=False, position=None).behind
        == []
    )


def test_port_that_expects_another_protocol_is_explained(broker, monkeypatch):
    monkeypatch.setattr(kafka, "CONNECT_S", 0.2)
    with pytest.raises(OSError, match=r"security\.protocol in the URL|the port expects TLS"):
        kafka.read(f"{broker.url}?security.protocol=SSL", follow=False, position=None)


def test_password_before_the_host_is_refused_and_not_shown(broker):
    with pytest.raises(ValueError, match="must have the form") as raised:
        kafka.read(broker.url.replace("//", "//ada:hunter2@"), follow=False, position=None)
    assert "hunter2" not in str(raised.value)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize(
    ("times", "timestamp", "first_batch_reaches_s"),
    [
        ([range(each, 1200, 24) for each in range(24)], lambda number, at: at, 300),
        ([range(1200), range(0, 1200, 30), [0, 1199]], lambda number, at: at, 300),
        ([range(1200), range(900, 1200), range(1000, 1200)], lambda number, at: at, 300),
        ([range(1200), range(0, 1200, 30)], lambda number, at: 0, 300),
        ([range(600)] * 2, lambda number, at: 600 * number + at, 40),
    ],
    ids=["in step", "different rates", "late starts", "equal timestamps", "loaded one by one"],
)
def test_backlog_is_read_in_time_order(broker, times, timestamp, first_batch_reaches_s):
    broker.partitions = [Partition() for _ in times]
    for number, each in enumerate(times):
        for at in each:
            broker.partitions[number].write(b"%04d" % at, at_ms=timestamp(number, at))
    progress, counted, watermarks = stream._Progress(), 0, []
    while not watermarks or watermarks[-1] < float("inf"):
        stream._advance(
            progress,
            RULES,
            kafka.read(broker.url, follow=False, position=progress.position),
            follow=False,
        )
        counted += sum(window.count for window in progress.complete)
        watermarks.append(progress.open.watermark_s)
    assert first_batch_reaches_s <= watermarks[0] < 600
    assert (counted, progress.open.late) == (sum(map(len, times)), 0)


@settings(derandomize=True, max_examples=50)
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(-1, 9), st.booleans()), min_size=20))
def test_batch_has_a_prefix_of_every_partition_however_messages_arrive(arrivals):
    backlog = kafka_backlog.Backlog(dict.fromkeys(range(4), 0), lambda partition: 20)
    sent: dict[int, list[bytes]] = {partition: [] for partition in range(4)}
    for partition, timestamp, at_end in arrivals:
        offset = len(sent[partition])
        sent[partition].append(b"%d" % offset + bytes(kafka_backlog.EVEN_BYTES // 2))
        fields = {"partition": partition, "offset": offset, "value": sent[partition][-1]}
        fields["timestamp"] = 1, timestamp
        backlog.add(SimpleNamespace(**{name: lambda v=v: v for name, v in fields.items()}))
        if at_end:
            backlog.reach_end(partition, offset + 1)
            backlog.trim()
    records, behind, position = backlog.batch()
    for partition, values in sent.items():
        assert records.get(partition, []) == values[: position[partition]]
        assert bool(position[partition]) == bool(values)
        assert partition in behind or position[partition] == len(values)


def test_checkpoint_of_0_1_0_resumes(broker):
    broker.partitions.append(Partition())
    broker.partitions[0].write(b"1", b"11", b"13")
    broker.partitions[1].commit(b"2", b"12")
    broker.partitions[1].commit(b"14")
    broker.partitions[2].write(b"15", b"25")
    progress = pickle.loads(base64.b64decode(CHECKPOINT_OF_0_1_0))
    stream._advance(
        progress,
        RULES,
        kafka.read(broker.url, follow=False, position=progress.position),
        follow=False,
    )
    assert progress.complete == [Window(10, 20, "k", 5, 65), Window(20, 30, "k", 1, 25)]
