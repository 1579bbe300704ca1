"""Tests tables at http:// and https:// URLs, on servers that behave in all the usual ways."""

from __future__ import annotations

import base64
import contextlib
import gzip
import os
import ssl
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import grid
from grid.data.sql.sources import places, urls
from grid.data.sql.sources.remote import failures, web
from grid.ipc import secrets
from grid.ipc.errors import PackError
from grid.packing import implied
from grid.peer.home import Home
from tests.data.sources.conftest import rows
from tests.data.sources.remote.conftest import Answer, Server, parquet, wide_parquet
from tests.data.sources.test_lakes import append, write_delta
from tests.data.sources.test_lakes import iceberg as iceberg

pytestmark = pytest.mark.slow


CSV = b"id,city\n1,Oslo\n2,Rome\n"
CITIES = [(1, "Oslo"), (2, "Rome")]


def everything(url: str) -> list[tuple[Any, ...]]:
    return rows("SELECT * FROM t ORDER BY id", t=url)


def test_formats_and_lists_of_urls(server: Server) -> None:
    for name, data in {
        "my tö.csv": CSV,
        "export": CSV,
        "a.csv.gz": gzip.compress(CSV),
        "a.json": b'{"id": 1, "city": "Oslo"}\n{"id": 2, "city": "Rome"}\n',
        "a.parquet": parquet({"id": [1, 2], "city": ["Oslo", "Rome"]}),
    }.items():
        Path(name).write_bytes(data)
        assert rows(f"SELECT * FROM '{server.url}/{name}?version=a%2Fb&x#top'") == CITIES
    assert server.requests[-1][0] == "/a.parquet?version=a%2Fb&x"
    both = [f"{server.url}/export", f"{server.url}/a.csv.gz"]
    assert rows("SELECT sum(id) FROM t", t=both) == [(6,)]
    with pytest.raises(grid.SqlError, match="UNION ALL"):
        rows("SELECT * FROM t", t=[both[0], "export"])


@pytest.mark.parametrize("is_whole", [False, True], ids=["stages", "one task"])
def test_query_of_one_column_fetches_a_small_share(server: Server, is_whole: bool) -> None:
    data, total = wide_parquet()
    Path("wide.parquet").write_bytes(data)
    # Only one task can run a recursive query.
    once = "WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 1) "
    query = once + "SELECT sum(c7) FROM t, r" if is_whole else "SELECT sum(c7) FROM t"
    assert rows(query, t=f"{server.url}/wide.parquet") == [(total,)]
    assert server.sent < len(data) / 6


def test_first_rows_fetch_only_the_row_groups_that_hold_them(server: Server) -> None:
    import numpy as np

    ids = np.random.default_rng(0).permutation(100_000)
    Path("a.parquet").write_bytes(data := parquet({"id": ids}, row_group_size=10_000))
    url, first = f"{server.url}/a.parquet", [(each,) for each in ids.tolist()]
    assert rows("SELECT * FROM t LIMIT 3", t=url) == first[:3]
    assert server.sent < len(data) / 2
    for count in (10_000, 10_001):
        assert rows(f"SELECT * FROM t LIMIT {count - 1} OFFSET 1", t=url) == first[1:count]
    assert rows(f"SELECT * FROM t WHERE id = {ids[-1]} LIMIT 1", t=url) == first[-1:]


@pytest.mark.parametrize("without", ["Range", "Range Content-Length", "ETag"])
def test_server_without_ranges_or_versions_is_asked_for_the_file_once(
    server: Server, without: str
) -> None:
    data, total = wide_parquet()
    Path("wide.parquet").write_bytes(data)
    server.has_ranges = "Range" not in without
    server.alter = lambda path, answer: (
        answer[0],
        {key: value for key, value in answer[1].items() if key not in without.split()},
        answer[2],
    )
    assert rows("SELECT sum(c7) FROM t", t=f"{server.url}/wide.parquet") == [(total,)]
    assert server.sent <= len(data) + 1


def test_compressed_answer(server: Server) -> None:
    Path("a.csv").write_bytes(gzip.compress(CSV))
    server.alter = lambda path, got: (got[0], got[1] | {"Content-Encoding": "gzip"}, got[2])
    assert everything(f"{server.url}/a.csv") == CITIES


@pytest.mark.parametrize("has_ranges", [True, False])
def test_passing_failures_are_retried_a_bounded_number_of_times(
    server: Server, has_ranges: bool
) -> None:
    Path("a.parquet").write_bytes(parquet({"id": range(1000)}))
    server.has_ranges, url = has_ranges, f"{server.url}/a.parquet"
    left = server.fail(500, 503, "drop", "cut", 429)
    assert rows("SELECT sum(id) FROM t", t=url) == [(499500,)]
    assert left == []
    for fault, message in ((503, "503 Service Unavailable"), ("cut", "connection was lost")):
        left = server.fail(*[fault] * (failures.RETRIES_MAX + 2))
        with pytest.raises(grid.SqlError, match=message):
            everything(url)
        assert len(left) == 1


def test_file_that_changes_during_the_query_is_an_error(server: Server) -> None:
    Path("a.csv").write_bytes(CSV)

    def replace(path: str, answer: Answer) -> Answer:
        Path("a.csv").write_bytes(CSV.replace(b"Oslo", b"Bonn"))
        return answer

    server.alter = replace
    with pytest.raises(grid.SqlError, match=r"a\.csv was changed or removed while"):
        everything(f"{server.url}/a.csv")


def test_redirects_and_refusals(server: Server) -> None:
    Path("a.csv").write_bytes(CSV)
    Path("empty.csv").touch()
    answers: dict[str, Answer] = {
        "/moved.csv": (302, {"Location": "/a.csv"}, b""),
        "/loop.csv": (302, {"Location": "/loop.csv"}, b""),
        "/local.csv": (302, {"Location": Path("a.csv").resolve().as_uri()}, b""),
        "/private.csv": (403, {}, b""),
        "/page.csv": (200, {"Content-Type": "text/html"}, b"\n<!DOCTYPE html>"),
    }
    server.alter = lambda path, answer: answers.get(path, answer)
    assert everything(f"{server.url}/moved.csv") == CITIES
    for name, message in {
        "loop.csv": "redirects lead to no file",
        "local.csv": "redirects lead to no file",
        "private.csv": "403 Forbidden.*grid secret NAME",
        "page.csv": "is a web page",
        "none.csv": r"none\.csv: the server answered 404",
        "none": "none: the server answered 404",
        "empty.csv": "is empty",
        "*.csv": "can't list",
    }.items():
        with pytest.raises(grid.SqlError, match=message):
            everything(f"{server.url}/{name}")


PAGE = b"<!DOCTYPE html>\n<title>Log in</title>\n"
NOT_THE_FILE: dict[str, tuple[Answer, str]] = {
    "202": ((202, {"Content-Length": "0"}, b""), "202 Accepted instead"),
    "202 with a note": ((202, {}, b"id,city\n"), "202 Accepted instead"),
    "203": ((203, {}, CSV), "203 Non-Authoritative"),
    "204": ((204, {}, b""), "204 No Content instead"),
    "206 without a range": ((206, {}, CSV[:15]), "other bytes"),
    "206 of the start": ((206, {"Content-Range": "bytes 0-14/22"}, CSV[:15]), "other bytes"),
    "200 of the end": ((200, {"Content-Range": "bytes 8-21/22"}, CSV[8:]), "other bytes"),
    "302 without a target": ((302, {}, b""), "lead to no file"),
    "304": ((304, {}, b""), "304 Not Modified"),
    "page": ((200, {"Content-Type": "text/html"}, b"\xef\xbb\xbf<!-- -->" + PAGE), "web page"),
    "page as text": ((200, {"Content-Type": "text/plain"}, PAGE), "HTML page"),
    "compressed page": ((200, {"Content-Encoding": "gzip"}, gzip.compress(PAGE)), "HTML page"),
    "brotli": ((200, {"Content-Encoding": "br"}, b"\x0b\x02"), "compressed it with br"),
    "short": ((200, {"Content-Length": "22"}, CSV[:15]), "connection was lost"),
}


@pytest.mark.parametrize("is_first", [True, False], ids=["at once", "after the first byte"])
@pytest.mark.parametrize("case", NOT_THE_FILE)
def test_answer_that_is_not_the_file_is_an_error(server: Server, case: str, is_first: bool) -> None:
    wrong_answer, message = NOT_THE_FILE[case]
    Path("a.csv").write_bytes(CSV)

    def alter(path: str, answer: Answer) -> Answer:
        if path == "/a.csv":
            return answer
        if not is_first and "Range" in server.requests[-1][1]:
            return 206, {"Content-Range": f"bytes 0-0/{len(CSV)}"}, CSV[:1]
        return wrong_answer

    server.alter = alter
    with pytest.raises(grid.SqlError, match=rf"b\.csv.*{message}"):
        rows("SELECT sum(id) FROM t", t=[f"{server.url}/a.csv", f"{server.url}/b.csv"])


def test_body_without_a_length_must_have_the_announced_size(server: Server) -> None:
    Path("a.csv").write_bytes(CSV)
    server.alter = lambda path, got: (
        (206, {"Content-Range": "bytes 0-0/22"}, b"i") if got[0] == 206 else (200, {}, CSV[:15])
    )
    with pytest.raises(grid.SqlError, match="connection was lost"):
        everything(f"{server.url}/a.csv")


def test_url_stays_on_its_machine_when_the_host_name_changes(
    server: Server, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("a.csv").write_bytes(CSV)
    Home.open(create=True)
    name = secrets.machine()
    system, _, *rest = os.uname()
    monkeypatch.setattr(os, "uname", lambda: os.uname_result((system, "dhcp-17", *rest)))
    assert secrets.machine() == name
    assert f"machine:{name}" in secrets.tags(here / "home", "00")
    assert everything(f"{server.url}/a.csv?on_machine={name}") == CITIES
    # This stands for a clone of the machine, which has a home of its own.
    monkeypatch.setenv("GRID_HOME", str(here / "other"))
    with pytest.raises(grid.SqlError, match=f"is on the machine {name}"):
        everything(f"{server.url}/a.csv?on_machine={name}")


def test_private_authority(
    here: Path, tls: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("a.csv").write_bytes(CSV)
    with Server(here, tls=tls).running() as server:
        with pytest.raises(grid.SqlError, match=r"certificate is not trusted.*SSL_CERT_FILE"):
            everything(f"{server.url}/a.csv")
        monkeypatch.setenv("SSL_CERT_FILE", str(here / "ca.pem"))
        web._opener.cache_clear()
        assert everything(f"{server.url}/a.csv") == CITIES


def test_secret_holds_the_signed_url(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("a.csv").write_bytes(CSV)
    url, moved = f"{server.url}/moved.csv", (302, {"Location": "/a.csv"}, b"")
    monkeypatch.setenv("LINK", url.replace("//", "//ada:open%20sesame@") + "?sig=sesame")
    server.alter = lambda path, answer: moved if path == "/moved.csv?sig=sesame" else answer
    assert everything(f"{url}?secret=LINK") == CITIES
    assert {(path, headers["Authorization"]) for path, headers in server.requests} == {
        ("/moved.csv?sig=sesame", "Basic " + base64.b64encode(b"ada:open sesame").decode()),
        ("/a.csv", None),
    }
    server.alter = lambda path, answer: (403, {}, path.encode())
    with pytest.raises(grid.SqlError, match="expired, type: grid secret LINK") as raised:
        everything(f"{url}?secret=LINK")
    assert "sesame" not in str(raised.value)
    with pytest.raises(grid.SqlError, match="is not a URL at http://localhost"):
        everything(f"{url.replace('127.0.0.1', 'localhost')}?secret=LINK")


@pytest.mark.parametrize(
    "url",
    [
        "https://ada:sesame@127.0.0.1/a.csv",
        "https://sesame@127.0.0.1/a.csv",
        "https://127.0.0.1/a.csv?X-Amz-Expires=60&X-Amz-Signature=sesame",
        "https://127.0.0.1/a.csv?sv=2024&sig=sesame",
        "https://127.0.0.1/a.csv?token=sesame",
        "https://127.0.0.1/a.csv?api_key=sesame",
        "https://127.0.0.1/a.csv?secret=open/sesame",
        "s3://id:open/sesame@lake/a.csv?endpoint=http://127.0.0.1",
        "s3://lake/a.csv?endpoint=http://127.0.0.1&secret_access_key=sesame",
        "s3://lake/a.csv?endpoint=http%3A%2F%2Fada%3Asesame%40127.0.0.1",
    ],
)
def test_credential_in_a_url_is_refused_and_not_repeated(url: str, tmp_path: Path) -> None:
    with pytest.raises(grid.SqlError, match="grid secret NAME") as raised:
        places.parse(url)
    assert "sesame" not in str(raised.value)


def test_script_gets_the_packages_for_its_urls_and_may_not_contain_a_signed_one(
    tmp_path: Path,
) -> None:
    def needs(*texts: str) -> set[str]:
        (script := tmp_path / "job.py").write_text(f"import grid\ngrid.sql(*{texts!r})")
        names = {each.partition(">")[0] for each in implied.requirements([script])}
        return names & {"obstore", "deltalake", "pyiceberg"}

    assert needs("FROM 's3://lake/*/a.csv?secret=x'") == {"obstore"}
    assert needs("s3://lake/sales") == {"obstore", "deltalake", "pyiceberg"}
    assert needs("FROM 'https://127.0.0.1/sales?version=1'") == {"deltalake", "pyiceberg"}
    assert needs("https://127.0.0.1/docs", "https://127.0.0.1/api?token=1") == set()
    # The script may download this file by itself.
    assert needs("https://127.0.0.1/a.csv?sig=1") == set()
    with pytest.raises(PackError, match="grid secret"):
        needs("FROM 'https://127.0.0.1/export?sig=1'")


def test_delta_table_without_a_listing(server: Server) -> None:
    from deltalake import DeltaTable

    for number, city in enumerate(["a b/%é", "Oslo", "Rome"]):
        write_delta({"id": [number], "city": [city]}, partition_by=["city"])
        if number == 1:
            DeltaTable("lake").create_checkpoint()
    url = f"{server.url}/lake"
    assert everything(url) == [(0, "a b/%é"), *CITIES]
    assert everything(f"{url}/?version=0") == [(0, "a b/%é")]
    server.alter = lambda path, answer: (403, {}, b"") if path.endswith("02.json") else answer
    with pytest.raises(grid.SqlError, match="403"):
        everything(url)


def test_iceberg_table_without_a_listing(server: Server, iceberg: Any) -> None:
    metadata = Path("db/t/metadata")
    for number, row in enumerate(CITIES, 1):
        append(iceberg, (*row, "x"))
        current = metadata / Path(iceberg.metadata_location).name
        (metadata / f"v{number}.metadata.json").write_bytes(current.read_bytes())
    expected = [(*row, "x") for row in CITIES]
    assert everything(f"{server.url}/{current}") == expected
    (metadata / "version-hint.text").write_text("1\n")
    assert everything(f"{server.url}/db/t") == expected


def test_keys_in_the_endpoint_variable_are_not_submitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://reader:sesame@127.0.0.1:9000")
    ((name, value),) = urls.for_submission().items()
    assert "sesame" not in value
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv(name, value)
    with pytest.raises(grid.SqlError, match="grid secret NAME"):
        urls.split("s3://lake/a.csv")


@pytest.mark.parametrize(
    ("header", "pauses", "error"),
    [
        ("10", [10, 10], ""),
        ("Sun, 06 Nov 1994 08:50:07 GMT", [30, 30], ""),
        ("Sunday, 06-Nov-94 08:50:07 GMT", [30, 30], ""),
        ("Sun Nov  6 08:50:07 1994", [30, 30], ""),
        ("Sun, 06 Nov 1994 08:00:00 GMT", [], ""),
        ("soon", [], ""),
        ("-5", [], ""),
        ("3600", [], "429 Too Many Requests and asks for a pause of 3600 seconds"),
        ("100", [100], "at most 120 seconds in total"),
    ],
)
def test_retry_after_is_obeyed_up_to_a_limit(
    server: Server, monkeypatch: pytest.MonkeyPatch, header: str, pauses: list[int], error: str
) -> None:
    Path("a.csv").write_bytes(CSV)
    slept: list[float] = []
    monkeypatch.setattr(web, "time", SimpleNamespace(sleep=slept.append))
    busy = 429, {"Retry-After": header, "Date": "Sun, 06 Nov 1994 08:49:37 GMT"}, b""
    server.alter = lambda path, answer: busy if len(server.requests) <= 2 else answer
    with pytest.raises(grid.SqlError, match=error) if error else contextlib.nullcontext():
        assert everything(f"{server.url}/a.csv") == CITIES
    assert [pause for pause in slept if pause >= 1] == pauses
