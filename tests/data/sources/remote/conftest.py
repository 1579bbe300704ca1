"""A web server that can misbehave, and a real S3 server (MinIO) behind it. Both are on loopback."""

from __future__ import annotations

import contextlib
import hashlib
import http.client
import http.server
import os
import re
import shutil
import socket
import ssl
import subprocess
import threading
import urllib.parse
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from grid.data.sql.sources.remote import failures, s3, web
from tests import PATIENCE_S
from tests.program import until

KEY_ID, SECRET_KEY, REGION = "reader", "sesame/4711+key", "eu-west-1"
Answer = tuple[int, dict[str, str], bytes]


class Server(http.server.ThreadingHTTPServer):
    """Serves the files in `folder` with ranges and ETags, or else forwards to the port `behind`."""

    def __init__(self, folder: Path, behind: int = 0, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.folder, self.behind = folder, behind
        self.url = f"http{'s' * bool(tls)}://127.0.0.1:{self.server_port}"
        self.requests: list[tuple[str, Any]] = []
        self.sent = 0
        self.has_ranges = True
        self.alter: Callable[[str, Answer], Answer | None] = lambda path, answer: answer
        """May replace the answer to a request. For None, the connection is closed instead."""

    @contextlib.contextmanager
    def running(self) -> Iterator[Server]:
        thread = threading.Thread(target=self.serve_forever, args=(0.01,))
        thread.start()
        with self:
            try:
                yield self
            finally:
                self.shutdown()
                thread.join()

    def fail(self, *faults: int | str) -> list[int | str]:
        """Spoil the next large answers, each by a status, a "drop" or a "cut" in its middle.

        Return the list of the faults that have not happened yet.
        """
        left = list(faults)

        def alter(path: str, answer: Answer) -> Answer | None:
            status, headers, body = answer
            if not left or len(body) < 1000:
                return answer
            fault = left.pop(0)
            if isinstance(fault, int):
                return fault, {"Content-Length": "0"}, b""
            return (status, headers, body[: len(body) // 2]) if fault == "cut" else None

        self.alter = alter
        return left


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        server = self.server
        server.requests.append((self.path, self.headers))
        answer = server.alter(self.path, self._forwarded() if server.behind else self._file())
        if answer is not None:
            status, headers, body = answer
            server.sent += len(body)
            self.send_response_only(status)
            for pair in headers.items():
                self.send_header(*pair)
            with contextlib.suppress(ConnectionError):
                self.end_headers()
                self.wfile.write(body)

    def _forwarded(self) -> Answer:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.behind)) as to:
            to.request("GET", self.path, headers=dict(self.headers))
            response = to.getresponse()
            headers = {key: value for key, value in response.getheaders() if "Transfer" not in key}
            return response.status, headers, response.read()

    def _file(self) -> Answer:
        path = self.server.folder / urllib.parse.unquote(self.path.partition("?")[0])[1:]
        if not path.is_file():
            return 404, {}, b""
        body, status = path.read_bytes(), 200
        headers = {"ETag": f'"{hashlib.sha1(body).hexdigest()}"'}
        span = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if span and self.server.has_ranges:
            start, end = int(span[1]), min(int(span[2]) + 1, len(body))
            if start >= end:
                return 416, {}, b""
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{len(body)}"
            body, status = body[start:end], 206
        return status, headers | {"Content-Length": str(len(body))}, body


@pytest.fixture(autouse=True)
def _isolated(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Hide the developer's own keys and proxies, and shorten the pauses between retries."""
    for name in [name for name in os.environ if re.match(r"(?i)AWS_|\w+_proxy$", name)]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setattr(failures, "PAUSE_S", 0.001)
    yield
    s3._connect.cache_clear()
    web._opener.cache_clear()


@pytest.fixture
def server(here: Path) -> Iterator[Server]:
    """A web server for the working folder."""
    with Server(here).running() as running:
        yield running


@dataclass(frozen=True)
class Minio:
    """An S3 server with the bucket "lake"."""

    port: int

    def put(self, objects: dict[str, bytes]) -> None:
        from obstore.store import S3Store

        store = S3Store(
            "lake",
            endpoint=f"http://127.0.0.1:{self.port}",
            region=REGION,
            access_key_id=KEY_ID,
            secret_access_key=SECRET_KEY,
            client_options={"allow_http": True},
        )
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(store.put, objects, objects.values()))

    def put_folder(self, folder: Path, key: str) -> None:
        files = (path for path in folder.rglob("*") if path.is_file())
        self.put({f"{key}/{path.relative_to(folder)}": path.read_bytes() for path in files})

    def is_ready(self) -> bool:
        with (
            contextlib.suppress(OSError),
            contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as to,
        ):
            to.request("GET", "/minio/health/cluster")
            return to.getresponse().status == 200
        return False


@pytest.fixture(scope="session")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Minio]:
    program = shutil.which("minio")
    if program is None:
        pytest.skip("no S3 server is installed: minio (conda-forge's minio-server) is not on PATH")
    folder = tmp_path_factory.mktemp("minio")
    (folder / "data/lake").mkdir(parents=True)
    environment = {
        "HOME": str(folder),
        "MINIO_ROOT_USER": KEY_ID,
        "MINIO_ROOT_PASSWORD": SECRET_KEY,
        "MINIO_SITE_REGION": REGION,
        "MINIO_UPDATE": "off",
        "MINIO_CALLHOME_ENABLE": "off",
        "MINIO_BROWSER": "off",
        # Don't insist on a disk of its own, and don't wait for that disk.
        "MINIO_CI_CD": "on",
        "MINIO_DRIVE_SYNC": "off",
    }
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        found = Minio(reserved.getsockname()[1])
        command = [program, "server", "--quiet", f"--address=127.0.0.1:{found.port}", "data"]
        with subprocess.Popen(command, env=environment, cwd=folder) as process:
            try:
                until(found.is_ready, "MinIO answers")
                yield found
            finally:
                process.kill()
                process.wait(PATIENCE_S)


@pytest.fixture
def gateway(minio: Minio, here: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """A server in front of MinIO. The environment names it as the endpoint, and has the keys."""
    with Server(here, minio.port).running() as running:
        monkeypatch.setenv("AWS_ENDPOINT_URL", running.url)
        monkeypatch.setenv("AWS_REGION", REGION)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
        yield running


@pytest.fixture
def tls(tmp_path: Path) -> ssl.SSLContext:
    """A server's context for 127.0.0.1. The certificate of its authority is in ca.pem."""
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not on PATH")
    common = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    for words in (
        "-keyout ca.key -out ca.pem -subj /CN=authority -addext keyUsage=keyCertSign",
        "-keyout own.key -out own.pem -subj /CN=server -CA ca.pem -CAkey ca.key "
        "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    ):
        subprocess.run(f"{common} {words}".split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "own.pem", tmp_path / "own.key")
    return context


def parquet(columns: dict[str, Any], **options: Any) -> bytes:
    import pyarrow as pa
    import pyarrow.parquet as pq

    pq.write_table(pa.table(columns), out := pa.BufferOutputStream(), **options)
    return bytes(out.getvalue())


def wide_parquet(seed: int = 0) -> tuple[bytes, int]:
    """Return a file of 6 MB with the 20 columns c0 to c19, and the sum of c7."""
    import numpy as np

    values = np.random.default_rng(seed).integers(1 << 40, size=(20, 40_000))
    columns = {f"c{at}": column for at, column in enumerate(values)}
    options = {"row_group_size": 20_000, "compression": "none", "use_dictionary": False}
    return parquet(columns, **options), int(values[7].sum())
