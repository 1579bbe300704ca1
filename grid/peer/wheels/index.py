"""Finds and downloads the original wheels on this machine's package index.

uv unpacks what it downloads, and keeps no wheel files. We therefore ask uv only for the URLs of a
release's wheels, on all platforms, and download the chosen one ourselves. Every URL thus comes from
the index that this machine's owner has configured, and never from a job or another member.

Errors leave this module as codes, because their texts may contain credentials.
"""

from __future__ import annotations

import http.client
import logging
import math
import sys
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import trio

from grid.peer.wheels.cache import WHEEL_BYTES_MAX, Ranks, Wanted
from grid.peer.wheels.settings import Settings
from grid.worker.processes import tools, uv_settings
from grid.worker.processes.indexes import without_credentials
from grid.worker.processes.members import IndexFailed

IMPATIENT: Final = {"UV_HTTP_RETRIES": "0", "UV_HTTP_CONNECT_TIMEOUT": "3", "UV_HTTP_TIMEOUT": "10"}
"""The variables under which uv gives up soon. By default, it needs 12 s if connections are refused,
50 s if a firewall drops packets, and over 2 minutes if the index accepts but never answers.
"""
AGAIN_S: Final = 10.0
"""After a failure, other members' requests fail at once for this long. The packages of one lock
then don't each wait for a dead index. It is short because a laptop may be back online soon.
"""
SUSPECT_S: Final = 3_600.0
"""After a failure, this machine's own jobs ask other members before the index for this long."""
LOCATE_S_MAX: Final = 60.0
"""The time limit for listing the wheels of one release."""
LIST_BYTES_MAX: Final = 4 << 20
"""The limit on the size of that list, which has about 400 bytes for each wheel."""
SILENCE_S_MAX: Final = 30.0
"""A download fails if no data arrives for this long, as it does in uv."""
DOWNLOAD_ATTEMPTS: Final = 2
"""A download that breaks off is started once more."""
READ_BYTES: Final = 1 << 20
log = logging.getLogger(__name__)


class Lacking(Exception):
    """A wheel can't be supplied. `code` is one of the codes of `Wheels.lacking`."""

    def __init__(self, code: str) -> None:
        super().__init__(code)
        self.code = code


class Index:
    """This machine's index, and whether it could be reached lately."""

    def __init__(self) -> None:
        self._failed_s = -math.inf
        """The time at which the index was last unreachable, unless it has answered since."""

    @property
    def is_suspect(self) -> bool:
        """True if the last attempt to reach the index has failed, and is recent."""
        return trio.current_time() - self._failed_s < SUSPECT_S

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Note whether uv reaches the index in a `with` block, which may raise IndexFailed."""
        try:
            yield
        except IndexFailed as error:
            self._failed_s = trio.current_time() if error.is_unreachable else -math.inf
            raise
        self._failed_s = -math.inf

    async def download(self, wanted: Wanted, python: str, ranks: Ranks, target: Path) -> str:
        """Write the best wheel of a package to `target`, and return the wheel's file name.

        `python` is a version such as "3.11". The caller must check the file's hash, because an
        index need not list hashes. Raises Lacking, EnvironmentFailed or OSError.
        """
        if trio.current_time() - self._failed_s < AGAIN_S:
            raise Lacking("unreachable")
        try:
            async with uv_settings.for_installs(target.parent) as settings:
                with self.watched():
                    name, url = _best_wheel(await _list(wanted, python, settings), wanted, ranks)
                    save = partial(_save, url, settings, target)
                    await trio.to_thread.run_sync(save, abandon_on_cancel=True)
        except IndexFailed as error:
            log.info("%s can't be downloaded: %s", wanted.key, without_credentials(str(error)))
            raise Lacking("unreachable" if error.is_unreachable else "absent") from None
        return name


async def _list(wanted: Wanted, python: str, settings: uv_settings.Settings) -> list[Any]:
    """Return the wheels of a release, as pylock.toml describes them.

    Raises IndexFailed, EnvironmentFailed or OSError.
    """
    requirement = trio.Path(settings.folder, "requirements.txt")
    await requirement.write_text(f"{wanted.name}=={wanted.version}", encoding="utf-8")
    # Without --no-build, uv might run the code of a package that has no wheel.
    command = [tools.uv_program(), "pip", "compile", "--quiet", "--no-deps", "--no-build"]
    command += ["--universal", "--python", sys.executable, "--python-version", python]
    command += ["--format", "pylock.toml", str(requirement)]
    # `recognized` turns uv's error into IndexFailed if that error is about the index.
    with trio.move_on_after(LOCATE_S_MAX), IndexFailed.recognized():
        env = IMPATIENT | settings.variables
        text = await tools.run(command, settings.folder, env, kept_bytes=LIST_BYTES_MAX)
        packages = tomllib.loads(text).get("packages", ())
        return [wheel for package in packages for wheel in package.get("wheels", ())]
    raise IndexFailed(f"the index did not answer within {LOCATE_S_MAX:.0f} s", is_unreachable=True)


def _best_wheel(wheels: list[Any], wanted: Wanted, ranks: Ranks) -> tuple[str, str]:
    """Return the file name and URL of the wheel that fits best. Raises IndexFailed."""
    fitting = []
    for wheel in wheels:
        url = wheel.get("url") or Path(wheel["path"]).absolute().as_uri()
        name = wheel.get("name") or unquote(urlsplit(url).path.rpartition("/")[2])
        digest = wheel.get("hashes", {}).get("sha256")
        # A wheel is unfit if the job's lock doesn't list its hash, or if it has no rank because the
        # asking machine can't load it. The lowest rank is best.
        is_other_file = digest and wanted.rules_out(digest)
        if not is_other_file and (wheel_rank := wanted.rank(name, ranks)) is not None:
            fitting.append((wheel_rank, name, url))
    if not fitting:
        raise IndexFailed(f"none of its {len(wheels)} wheels fits", is_unreachable=False)
    _, name, url = min(fitting)
    return name, url


def _save(url: str, found: uv_settings.Settings, target: Path) -> None:
    """Download a URL to `target`. This blocks. Raises Lacking, IndexFailed or OSError."""
    # `found` is the environment in which uv runs. `Settings` derives from it the proxies,
    # certificates and credentials that uv would use for this download.
    settings = Settings(found)
    if settings.is_offline and not url.startswith("file:"):
        raise IndexFailed("uv is set to work offline", is_unreachable=True)
    opener = urllib.request.OpenerDirector()
    for handler in (
        urllib.request.ProxyHandler(settings.proxies(url)),
        _Connections(settings),
        urllib.request.FileHandler(),
        urllib.request.UnknownHandler(),
        urllib.request.HTTPRedirectHandler(),
        urllib.request.HTTPErrorProcessor(),
        urllib.request.HTTPDefaultErrorHandler(),
    ):
        opener.add_handler(handler)
    problem = ""
    for _ in range(DOWNLOAD_ATTEMPTS):
        try:
            with opener.open(url, timeout=SILENCE_S_MAX) as source, target.open("wb") as file:
                while data := source.read1(READ_BYTES):
                    trio.from_thread.check_cancelled()
                    if file.tell() + len(data) > WHEEL_BYTES_MAX:
                        raise Lacking("large")
                    file.write(data)
                # An HTTP response's `length` is the number of promised bytes that have not come.
                if not getattr(source, "length", 0):
                    return
            problem = "the download broke off"
        except urllib.error.HTTPError as error:
            error.close()
            if error.code in (401, 403):
                raise Lacking("denied") from None
            problem = f"the server answered with the status {error.code}"
            if error.code < 500:
                raise IndexFailed(problem, is_unreachable=False) from None
        except urllib.error.URLError as error:
            problem = str(error.reason)
        except (http.client.HTTPException, ConnectionError, TimeoutError) as error:
            problem = type(error).__name__
    raise IndexFailed(problem, is_unreachable=True)


class _Connections(urllib.request.AbstractHTTPHandler):
    """Makes each request, including a redirected one, with the settings for its own host."""

    def __init__(self, settings: Settings) -> None:
        super().__init__()
        self._settings = settings

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        """Add the credentials to a request. urllib calls this and the following methods."""
        if header := self._settings.authorization(request.full_url):
            request.add_unredirected_header("Authorization", header)
        request.full_url = without_credentials(request.full_url)
        # Some indexes turn away urllib's own name.
        request.add_header("User-Agent", "peergrid")
        return self.do_request_(request)

    https_request = http_request

    def http_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
        """Send a request without TLS."""
        return self.do_open(http.client.HTTPConnection, request)

    def https_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
        """Send a request over TLS."""
        context = self._settings.tls(urlsplit(request.full_url).netloc)
        return self.do_open(http.client.HTTPSConnection, request, context=context)
