"""Tests tables at s3:// URLs, against a real server that checks signatures."""

from __future__ import annotations

import random
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import grid
from grid.data.sql.sources import places
from grid.data.sql.sources.remote import failures, s3, tables
from grid.ipc.patterns import matcher
from tests.data.sources.conftest import rows
from tests.data.sources.remote.conftest import (
    KEY_ID,
    REGION,
    SECRET_KEY,
    Answer,
    Minio,
    Server,
    parquet,
    wide_parquet,
)
from tests.data.sources.remote.test_web import CITIES, CSV, everything
from tests.data.sources.test_lakes import append, write_delta, write_delta_with_deletion_vector
from tests.data.sources.test_lakes import iceberg as iceberg
from tests.e2e.grids import Grid, Peer, runs
from tests.examples.harness import INSTALL_S, sharing_peers
from tests.homes import files_with

pytestmark = pytest.mark.slow


def test_objects_folders_patterns_and_partitions(minio: Minio, gateway: Server) -> None:
    minio.put(
        {
            "x=1/sales/year=2023/a b+%ö.parquet": parquet({"id": [1]}),
            "x=1/sales/year=2024/a[1].parquet": parquet({"id": [2]}),
            "x=1/sales/_SUCCESS": b"{}",
            "x=1/sales/.a.crc": b"x",
            "x=1/sales2/a.parquet": parquet({"id": [3]}),
            "text/a.csv": CSV,
            "text/a.json": b'{"id": 7}\n',
        }
    )
    both = [(1, 2023), (2, 2024)]
    for place in ("sales", "sales/", "sales/*/*.parquet", "sales/year=202?/*?region=" + REGION):
        assert everything(f"s3://lake/x=1/{place}") == both
    assert everything("s3a://lake/x=1/sales/year=2024/a[1].parquet") == [(2,)]
    assert rows("SELECT * FROM 's3://lake/text/*.csv'") == CITIES
    assert everything("s3://lake/text/a.json") == [(7,)]
    gateway.requests.clear()
    assert rows("SELECT count(*) FROM 's3://lake/x=1/sales' WHERE year = 2024 AND id > 0") == [(1,)]
    asked = "".join(path for path, _ in gateway.requests)
    assert asked.count("2023/") < asked.count("2024/")


def test_listing_of_several_pages(minio: Minio, gateway: Server) -> None:
    minio.put({f"many/{number:04}.txt": b"x" for number in range(1001)} | {"many/z.csv": CSV})
    assert everything("s3://lake/many/*.csv") == CITIES
    assert any("continuation-token" in path for path, _ in gateway.requests)


def test_pattern_lists_only_the_keys_with_its_prefix(
    minio: Minio, gateway: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = {f"days/{year}-{number}.csv": b"x" for year in (2023, 2025) for number in range(1001)}
    minio.put(others | {"days/2024-1.csv": CSV})
    monkeypatch.setattr(tables, "OBJECTS_MAX", 10)
    for pattern in ("2024*", "2024-?.csv", "2024-[12].csv"):
        gateway.requests.clear()
        assert everything(f"s3://lake/days/{pattern}") == CITIES
        assert not any("continuation-token" in path for path, _ in gateway.requests)
    with pytest.raises(grid.SqlError, match=r"over 10 objects begin with s3://lake/days/202\. "):
        everything("s3://lake/days/202*")


def test_drawn_patterns_find_what_a_whole_listing_has(minio: Minio, gateway: Server) -> None:
    draw = random.Random(1)
    letters = "01a {ö-!"

    def word() -> str:
        return "".join(draw.choices(letters, k=draw.randint(1, 3)))

    keys = {f"{word()}/{word()}" for _ in range(80)} | {word() + "0z" for _ in range(40)}
    minio.put({f"drawn/{key}": b"x" for key in keys})
    place = places.parse("s3://lake/drawn")
    for key in sorted(keys):
        cut = draw.randint(0, len(key))
        pattern = key[:cut] + draw.choice(["*", "?*", "[!a]*", "*/**", "**"])
        files = tables.Folder(place, place.path)
        tables._add_matches(files, place.path, pattern)
        assert files.keys() == set(filter(matcher(pattern), keys)), pattern


def test_one_column_costs_a_small_share_and_failures_are_retried(
    minio: Minio, gateway: Server
) -> None:
    data, total = wide_parquet()
    minio.put({"wide.parquet": data})
    query = "SELECT sum(c7) FROM 's3://lake/wide.parquet'"
    assert rows(query) == [(total,)]
    assert gateway.sent < len(data) / 6
    left = gateway.fail(500, 503, "drop", "cut")
    assert rows(query) == [(total,)]
    assert left == []
    for fault, message in ((503, "answered 503"), ("drop", "connection was lost")):
        left = gateway.fail(*[fault] * (failures.RETRIES_MAX + 2))
        with pytest.raises(grid.SqlError, match=message):
            rows(query)
        assert len(left) == 1


@pytest.mark.parametrize("is_cut", [False, True], ids=["between requests", "within a response"])
def test_object_that_changes_during_the_query_is_an_error(
    minio: Minio, gateway: Server, is_cut: bool
) -> None:
    minio.put({"changing.parquet": wide_parquet()[0]})

    def replace(path: str, answer: Answer) -> Answer:
        status, headers, body = answer
        # Only a column's chunk is this large.
        if len(body) > 100_000:
            minio.put({"changing.parquet": wide_parquet(1)[0]})
            return status, headers, body[: 50_000 if is_cut else None]
        return answer

    gateway.alter = replace
    with pytest.raises(grid.SqlError, match=r"changing\.parquet was changed or removed"):
        rows("SELECT sum(c7) FROM 's3://lake/changing.parquet'")


def test_refusals_name_their_cause(
    minio: Minio, gateway: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    minio.put({"a.csv": CSV, "empty.csv": b""})
    monkeypatch.setenv("WRONG", f"{KEY_ID}:sesame")
    monkeypatch.setenv("EXPIRED", f"{KEY_ID} {SECRET_KEY} sesame")
    monkeypatch.setenv("HALF", "sesame")
    for place, message in {
        "lake/none": "no object matches s3://lake/none",
        "lake/empty.csv": "is empty",
        "pond/a.csv": "has no bucket pond",
        "lake/a.csv?region=us-west-2": r"not in the region us-west-2\. Add \?region=",
        "lake/a.csv?secret=WRONG": r"refused the keys \(SignatureDoesNotMatch\)",
        "lake/*?secret=EXPIRED": r"refused the keys \(InvalidToken",
        "lake/a.csv?secret=HALF": "has no valid S3 keys",
        "lake/a.csv?secret=none": "has no secret none",
        "lake/a.csv?anonymous=true": r"wants keys \(AccessDenied\)",
        "lake/a.csv?version=1": "not the folder of a Delta or Iceberg table",
        "lake/a.csv?profile=x": "has no option profile",
        "lake/a.csv?endpoint=127.0.0.1": "is not valid",
    }.items():
        with pytest.raises(grid.SqlError, match=message) as raised:
            everything(f"s3://{place}")
        assert "sesame" not in str(raised.value)


def test_without_keys_requests_are_unsigned_and_no_keys_are_looked_up(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("public").mkdir()
    Path("public/a.csv").write_bytes(CSV)
    # Any search for keys would arrive at our own server.
    for name in ("AWS_METADATA_ENDPOINT", "AWS_CONTAINER_CREDENTIALS_FULL_URI"):
        monkeypatch.setenv(name, f"{server.url}/keys")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", f"{server.url}/overruled")
    assert everything(f"s3://public/a.csv?endpoint={server.url}") == CITIES
    assert {(path, headers["Authorization"]) for path, headers in server.requests} == {
        ("/public/a.csv", None)
    }


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "AWS_CA_BUNDLE"])
def test_private_authority(
    minio: Minio, gateway: Server, tls: ssl.SSLContext, variable: str, monkeypatch: Any
) -> None:
    minio.put({"a.csv": CSV})
    with Server(gateway.folder, minio.port, tls).running() as server:
        url = f"s3://lake/a.csv?endpoint={server.url}"
        with pytest.raises(grid.SqlError, match=r"certificate is not trusted.*SSL_CERT_FILE"):
            everything(url)
        monkeypatch.setenv(variable, str(gateway.folder / "ca.pem"))
        s3._connect.cache_clear()
        assert everything(url) == CITIES


def test_delta(minio: Minio, gateway: Server) -> None:
    from deltalake import DeltaTable

    write_delta({"id": [0, 1, 2], "city": ["a b/%é", "Oslo", "Rome"]}, partition_by=["city"])
    DeltaTable("lake").delete("id = 0")
    minio.put_folder(Path("lake"), "delta")
    assert everything("s3://lake/delta") == CITIES
    assert everything("s3://lake/delta/?version=0") == [(0, "a b/%é"), *CITIES]
    with pytest.raises(grid.SqlError, match="name the table's own folder"):
        everything("s3://lake/delta/*")


def test_deletion_vectors_need_a_listing(minio: Minio, gateway: Server, server: Server) -> None:
    write_delta_with_deletion_vector()
    minio.put_folder(Path("lake"), "vectors")
    assert [row[0] for row in everything("s3://lake/vectors")] == [1, 3, 4]
    with pytest.raises(grid.SqlError, match="has deletion vectors"):
        everything(f"{server.url}/lake")


@pytest.mark.parametrize("scheme", ["s3", "s3a"])
def test_iceberg_with_absolute_urls(minio: Minio, gateway: Server, scheme: str) -> None:
    import pyarrow as pa
    from pyiceberg.catalog.sql import SqlCatalog

    settings = {
        "s3.endpoint": f"http://127.0.0.1:{minio.port}",
        "s3.region": REGION,
        "s3.resolve-region": "false",
        "s3.access-key-id": KEY_ID,
        "s3.secret-access-key": SECRET_KEY,
    }
    warehouse = f"{scheme}://lake/{scheme}"
    with SqlCatalog("test", uri="sqlite:///:memory:", warehouse=warehouse, **settings) as catalog:
        catalog.create_namespace("db")
        table = catalog.create_table("db.t", pa.schema({"id": pa.int64(), "town": pa.string()}))
        table.update_spec().add_identity("town").commit()
        append(table, (0, "a b/é"), CITIES[0])
        first = table.metadata_location
        table.delete("id = 0")
        table.update_schema().rename_column("town", "city").commit()
        append(table, CITIES[1])
    assert rows(f"SELECT id, city FROM 's3://lake/{scheme}/db/t' ORDER BY id") == CITIES
    assert everything(first) == [(0, "a b/é"), CITIES[0]]


@pytest.fixture
def two_peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Peer]]:
    with Grid(tmp_path_factory.mktemp("two")) as machines:
        yield sharing_peers(machines, 2)


def test_keys_stay_on_their_machine(minio: Minio, two_peers: list[Peer]) -> None:
    data, total = wide_parquet()
    # Each kind of task that reads objects must run: these files are rewritten and converted.
    others = {"grid/upper.parquet": parquet({"C7": [0]}), "grid/cities.csv": CSV}
    minio.put({"grid/all.parquet": data, **others})
    first, second = two_peers
    query = "SELECT sum(c7) AS n FROM w, c WHERE city = 'Oslo'"
    answer, endpoint = f"n\n{total}\n", f"http://127.0.0.1:{minio.port}"

    def tables(options: str = "") -> list[str]:
        names = ("w=s3://lake/grid/*.parquet", "c=s3://lake/grid/cities.csv")
        return [f"--table={name}{options}" for name in names]

    shell = {"AWS_ENDPOINT_URL": endpoint, "AWS_REGION": REGION}
    keys = {"AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
    runs(second("sql", query, *tables(), within_s=INSTALL_S, **shell, **keys), answer)
    runs(first("secret", "lake", stdin=f"{KEY_ID}:{SECRET_KEY}\n"), "")
    runs(first("view", "total", query, *tables("?secret=lake"), **shell), "")
    if not first.trusts_all:
        assert first("trust", second.id).status == 0
    runs(second("sql", "SELECT n FROM total"), answer)
    places = [place for peer in two_peers for place in (peer.log, peer.home)]
    holding = files_with(rb"sesame\W*4711", *places)
    assert holding == [first.home / "secrets" / "lake"]
    runs(second("view", "drop", "total"), "")
