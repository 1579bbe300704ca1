"""A member downloads wheels from every kind of index that its uv can use."""

from __future__ import annotations

import filecmp
import http.server
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from grid.peer.wheels.cache import Wanted
from grid.peer.wheels.index import Index, Lacking
from grid.worker.processes.environment import python_minor
from grid.worker.processes.tools import uv_program
from grid.worker.processes.wheels import requirements
from tests.doubles import packages
from tests.doubles.certificates import self_signed
from tests.doubles.packages import USER

pytestmark = pytest.mark.slow


PASSWORD = "s3cret"
Request = http.server.BaseHTTPRequestHandler


@pytest.fixture
def wheel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("UV_CACHE_DIR", "UV_CREDENTIALS_DIR", "XDG_CONFIG_HOME", "NETRC"):
        monkeypatch.setenv(name, str(tmp_path / name))
    return packages.wheel(tmp_path / "index", "pure")


async def assert_downloads(wheel: Path) -> None:
    wanted, target = Wanted.of(requirements(packages.pin(wheel))[0]), wheel.parents[1] / "got.txt"
    assert await Index().download(wanted, python_minor(), {"py3-none-any": 0}, target) == wheel.name
    assert filecmp.cmp(target, wheel, shallow=False)


@contextmanager
def server(answer: Callable[[Request], None], tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Serve HTTP on loopback, and yield the server's URL."""
    handler = type("Handler", (Request,), {"do_GET": answer, "log_message": lambda *_: None})
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as made:
        if tls is not None:
            made.socket = tls.wrap_socket(made.socket, server_side=True)
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http{'s' if tls else ''}://127.0.0.1:{made.server_port}"
        finally:
            made.shutdown()
            thread.join()


def send_from(folder: Path, request: Request) -> None:
    body = packages.Index(folder).content(urlsplit(request.path).path) or b""
    request.send_response(200)
    request.send_header("Content-Length", str(len(body)))
    request.send_header("Content-Type", "text/html")
    request.end_headers()
    request.wfile.write(body)


@pytest.mark.parametrize("place", ["url", "pip", "netrc", "variables", "uv.toml", "login"])
async def test_credentials_are_found_wherever_uv_finds_them(
    place: str, wheel: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with packages.serve(wheel.parent, PASSWORD) as index:
        with_login = index.url.replace("://", f"://{USER}:{PASSWORD}@")
        by_name = {"UV_INDEX_MY_CORP_USERNAME": USER, "UV_INDEX_MY_CORP_PASSWORD": PASSWORD}
        variables = {
            "url": {"UV_DEFAULT_INDEX": with_login},
            "pip": {"PIP_INDEX_URL": with_login},
            "variables": {"UV_DEFAULT_INDEX": f"my-corp={index.url}", **by_name},
            "uv.toml": {"UV_CONFIG_FILE": str(tmp_path / "uv.toml"), **by_name},
        }.get(place, {"UV_DEFAULT_INDEX": index.url})
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        (tmp_path / "uv.toml").write_text(
            f'[[index]]\nname = "my-corp"\nurl = "{index.url}"\ndefault = true\n'
        )
        if place == "netrc":
            (tmp_path / "NETRC").write_text(f"machine 127.0.0.1 login {USER} password {PASSWORD}")
        if place == "login":
            login = ["auth", "login", "-q", index.url, "--username", USER, "--password", PASSWORD]
            subprocess.run([uv_program(), *login], check=True)  # noqa: ASYNC221
        await assert_downloads(wheel)


async def test_credentials_do_not_follow_a_redirect_to_another_server(
    wheel: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []

    def storage(request: Request) -> None:
        seen.append(("storage", "Authorization" in request.headers))
        send_from(wheel.parent, request)

    def index(request: Request) -> None:
        if not request.path.endswith(".whl"):
            send_from(wheel.parent, request)
            return
        seen.append(("index", "Authorization" in request.headers))
        request.send_response(302)
        request.send_header("Location", storage_url + request.path)
        request.end_headers()

    with server(storage) as storage_url, server(index) as url:
        monkeypatch.setenv("UV_DEFAULT_INDEX", url.replace("://", "://ann:pw@") + "/simple")
        await assert_downloads(wheel)
    assert seen == [("index", True), ("storage", False)]


async def test_proxy_is_used(wheel: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (
        packages.serve(wheel.parent) as index,
        server(lambda request: send_from(wheel.parent, request)) as proxy,
    ):
        monkeypatch.setenv("UV_DEFAULT_INDEX", index.url)
        monkeypatch.setenv("ALL_PROXY", proxy)
        await assert_downloads(wheel)
        assert index.requests == []


async def test_folder_of_wheels_is_an_index_too(
    wheel: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UV_DEFAULT_INDEX", (tmp_path / "nothing").as_uri())
    monkeypatch.setenv("UV_FIND_LINKS", str(wheel.parent))
    await assert_downloads(wheel)


async def test_companys_certificate_is_trusted_only_if_it_is_configured(
    wheel: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = self_signed(tmp_path)
    with server(lambda request: send_from(wheel.parent, request), tls) as url:
        monkeypatch.setenv("UV_DEFAULT_INDEX", f"{url}/simple")
        with pytest.raises(Lacking, match="unreachable"):
            await assert_downloads(wheel)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
        await assert_downloads(wheel)
