"""Reads a file from a web server, with the standard library's client.

The file is read in ranges if the server supports them and states a version, which is an ETag or a
modification time. Otherwise two requests might see different contents, so the file is downloaded
once and stored on the grid.

The secret of a web table is its whole URL, including the signature or password. Messages name only
the URL that the user wrote.
"""

from __future__ import annotations

import base64
import calendar
import codecs
import email.utils
import functools
import http.client
import posixpath
import re
import ssl
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from typing import IO, Any, TypeVar

import grid
from grid.api.extension import secrets
from grid.data.sql import formats
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import access
from grid.data.sql.sources.places import Place
from grid.data.sql.sources.remote import failures

T = TypeVar("T")

DOWNLOAD_BYTES_MAX = 16 << 30
"""The size of the largest file that is read without ranges. A response may never end."""
_PASSING = (408, 429, 500, 502, 503, 504)
"""The statuses after which a request is repeated."""
_UNKNOWN_CODINGS = ("br", "compress", "deflate")
"""The values of `Content-Encoding` that no reader can recognise by a file's first bytes."""


class Unavailable(SqlError):
    """The server has no table at a URL: it refuses the request, or answers with a web page."""


class Missing(Unavailable):
    """The server says that a URL doesn't exist."""


def look_up(place: Place, url: str) -> tuple[int, str] | grid.File:
    """Return the size and version of the file at `url`, or a stored copy if it can't be read in
    ranges. Raises SqlError.
    """
    size = 0

    def examine(response: Any) -> tuple[int, str] | grid.File | None:
        """Interpret the response to a request for the first byte.

        Return None if ranges are not reliable, so that the whole file must be requested.
        """
        nonlocal size
        # A server may ignore the range and send everything.
        if _is_whole(response):
            return _stored(url, response)
        _refuse_page(url, response)
        if match := re.fullmatch(r"bytes 0-0/(\d+)", response.headers.get("Content-Range", "")):
            size = int(match[1])
        if size and _version(response) and not _is_gzipped(response):
            return size, _version(response)
        return None

    def store(response: Any) -> grid.File:
        # A body without a stated length ends with its connection, so it may have been cut short.
        is_delimited = response.length is not None or response.chunked
        file = _stored(url, response)
        if not is_delimited and file.size < size:
            raise ConnectionError
        return file

    result = _get(place, url, "0-0", examine)
    return _get(place, url, "", store) if result is None else result


def download(place: Place, url: str, version: str, start: int, end: int, out: IO[bytes]) -> None:
    """Write the file's bytes from `start` up to `end` to `out`, if it still has this `version`."""
    position = out.tell()

    def receive(response: Any) -> None:
        if _version(response) != version:
            raise failures.changed(url)
        out.seek(position)
        is_requested_range = response.headers.get("Content-Range", "").startswith(
            f"bytes {start}-{end - 1}/"
        )
        # A server may answer a request for all bytes without a range.
        is_whole_file = _is_whole(response) and (start, end) == (0, response.length)
        if not (is_requested_range or is_whole_file):
            raise failures.other_bytes(url)
        if _copy(url, response, out) != end - start:
            raise ConnectionError

    _get(place, url, f"{start}-{end - 1}", receive)


def _version(response: Any) -> str:
    """Return the file's ETag or modification time with its size, or "" if it has neither."""
    tag = response.headers.get("ETag", "W/")
    # A weak ETag ("W/…") doesn't promise equal bytes, so it is treated like a missing one.
    version = response.headers.get("Last-Modified") if tag.startswith("W/") else tag
    size = response.headers.get("Content-Range", f"/{response.length}").rpartition("/")[2]
    return f"{version} {size}" if version else ""


def _is_gzipped(response: Any) -> bool:
    return bool(response.headers.get("Content-Encoding") == "gzip")


def _is_whole(response: Any) -> bool:
    """Return whether the response claims to hold all of the file."""
    if "Content-Range" not in response.headers:
        return bool(response.status == 200)
    span = re.fullmatch(r"bytes 0-(\d+)/(\d+)", response.headers["Content-Range"])
    return span is not None and int(span[1]) + 1 == int(span[2]) == response.length


def _refuse_page(url: str, response: Any) -> None:
    """Raise Unavailable if the response is a web page, such as a form for logging in."""
    # Scripts often send CSV under their default type, which is HTML, so the type is not enough.
    is_html = "html" in response.headers.get_content_subtype()
    if is_html and response.peek(1).removeprefix(codecs.BOM_UTF8).lstrip()[:1] in b"<":
        raise Unavailable(f"{url} is a web page, not a table. Use the link to the raw file")


def _stored(url: str, response: Any) -> grid.File:
    """Store a response's body on the grid. Raises SqlError unless it is the whole file."""
    _refuse_page(url, response)
    if not _is_whole(response):
        raise failures.other_bytes(url)
    name = posixpath.basename(urllib.parse.urlsplit(url).path).strip(".")[-100:] or "download"
    # Object stores send a file compressed if it was uploaded that way, whatever we ask for.
    if _is_gzipped(response) and not formats.codec_of(name):
        name += ".gz"
    path = grid.scratch(name)
    with path.open("wb") as out:
        _copy(url, response, out)
    return grid.store(path, move=True)


def _copy(url: str, response: Any, out: IO[bytes]) -> int:
    """Copy a response's body and return its size. Raises ConnectionError if it ends early."""
    size = 0
    while chunk := response.read(failures.CHUNK_BYTES):
        size += out.write(chunk)
        if size > DOWNLOAD_BYTES_MAX:
            raise SqlError(
                f"can't read {url}: it has over {DOWNLOAD_BYTES_MAX >> 30} GiB, and the server "
                "doesn't send parts of it. Download it, and store it with grid put"
            )
    # `length` is the number of announced bytes that have not been read.
    if response.length:
        raise ConnectionError
    return size


def _get(place: Place, url: str, span: str, use: Callable[[Any], T]) -> T:
    """Request the bytes `span` of `url`, or all if it is empty, and return `use(response)`.

    Both steps are repeated after a transient failure, but no sooner than the server asks. Raises
    SqlError.
    """
    # These are the pause that the last response asked for, and the sum of earlier such pauses.
    retry_after_s = waited_s = 0.0
    for attempt in range(failures.RETRIES_MAX + 1):
        # Our own backoff is 0, 1, 2, 4, … times `PAUSE_S`.
        time.sleep(max(retry_after_s, failures.PAUSE_S * (2**attempt // 2)))
        retry_after_s, waited_s = 0.0, waited_s + retry_after_s
        try:
            with _opener().open(_request(place, url, span), timeout=failures.SILENCE_S) as response:
                _check_answer(url, response)
                return use(response)
        except urllib.error.HTTPError as error:
            error.close()
            if error.code == 416:
                # The range lies beyond the file's end. If we asked for the first byte, the file is
                # empty, so retry without a range. Otherwise it has shrunk since `look_up`.
                if span != "0-0":
                    raise failures.changed(url) from None
                span = ""
            why = f"the server answered {error.code} {http.client.responses.get(error.code, '')}"
            if error.code not in (416, *_PASSING):
                raise _refusal(place, url, error.code, f"{why}. Check the URL") from None
            retry_after_s = _retry_after_s(error.headers)
            if waited_s + retry_after_s > failures.RETRY_AFTER_MAX_S:
                why += (
                    f" and asks for a pause of {retry_after_s:.0f} seconds, "
                    "but a request waits at most "
                    f"{failures.RETRY_AFTER_MAX_S} seconds in total. Run the query again later"
                )
                break
        except (
            urllib.error.URLError,
            http.client.HTTPException,
            ConnectionError,
            TimeoutError,
            ssl.SSLError,
        ) as error:
            why = failures.of_connection(str(error))
            if isinstance(getattr(error, "reason", None), ssl.SSLCertVerificationError):
                break
    raise SqlError(f"can't read {url}: {why}")


def _check_answer(url: str, response: Any) -> None:
    """Raise Unavailable if a response that reports success has something else than the file."""
    if response.status not in (200, 206):
        name = http.client.responses.get(response.status, "")
        raise Unavailable(
            f"can't read {url}: the server answered {response.status} {name} instead of sending "
            "the file. Run the query again when the file is ready, or use the direct link to it"
        )
    if (coding := response.headers.get("Content-Encoding")) in _UNKNOWN_CODINGS:
        raise Unavailable(
            f"can't read {url}: the server has compressed it with {coding}. "
            "Download the file, and store it with grid put"
        )


def _retry_after_s(headers: Any) -> float:
    """Return the pause that `Retry-After` asks for, or 0 if that header is absent or invalid."""
    text = headers.get("Retry-After", "").strip()
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", text):
        return float(text)
    # A date refers to the server's clock, which may differ from ours.
    return max(0.0, _time_s(text) - (_time_s(headers.get("Date", "")) or time.time()))


def _time_s(text: str) -> float:
    """Return the Unix time of an HTTP date, or 0 if it is invalid."""
    try:
        return calendar.timegm(email.utils.parsedate_to_datetime(text).utctimetuple())
    except (ValueError, OverflowError):
        return 0.0


def _refusal(place: Place, url: str, status: int, why: str) -> SqlError:
    """Return the error for an HTTP status that is not worth a retry."""
    if status in (401, 403) and "secret" in place.options:
        why += f". If the URL has expired, type: {secrets.how_to_set(place.options['secret'])}"
    elif status in (401, 403):
        why += (
            ". If it needs a signature or password, type: grid secret NAME, "
            "give it the whole URL, and add ?secret=NAME"
        )
    elif 300 <= status < 400:
        why += ": its redirects lead to no file. Use the direct link to the file"
    return (Missing if status in (404, 410) else Unavailable)(f"can't read {url}: {why}")


def _request(place: Place, url: str, span: str) -> urllib.request.Request:
    """Return the request for `url`, with the password and parameters of the place's secret."""
    parts = urllib.parse.urlsplit(url)
    login = ""
    if name := place.options.get("secret"):
        secret_url = access.secret(name, url).strip()
        # The groups are the scheme, USER:PASSWORD, HOST:PORT and the query.
        match = re.fullmatch(r"(\w+)://(?:([^/?]*)@)?([^/?]+)[^?]*\??(.*)", secret_url)
        # Never send the secret to a server that it wasn't made for.
        if not match or (match[1], match[3]) != (parts.scheme, parts.netloc):
            raise SqlError(
                f"the secret {name} is not a URL at {parts.scheme}://{parts.netloc}. "
                f"Type: {secrets.how_to_set(name)}, and give it the whole URL"
            )
        parts = parts._replace(query=match[4] or parts.query)
        login = match[2]
    request = urllib.request.Request(
        urllib.parse.quote(parts.geturl(), safe="%/:=&?~+!$,;'@()*[]"),
        headers={"User-Agent": "peergrid", **({"Range": f"bytes={span}"} if span else {})},
    )
    if login:
        encoded = base64.b64encode(urllib.parse.unquote_to_bytes(login)).decode()
        request.add_unredirected_header("Authorization", f"Basic {encoded}")
    return request


@functools.cache
def _opener() -> urllib.request.OpenerDirector:
    """Return a client that uses this machine's proxies and certificates, and speaks only HTTP."""
    opener = urllib.request.OpenerDirector()
    for handler in (
        urllib.request.ProxyHandler(),
        urllib.request.HTTPHandler(),
        urllib.request.HTTPSHandler(context=ssl.create_default_context()),
        urllib.request.HTTPRedirectHandler(),
        urllib.request.HTTPErrorProcessor(),
        urllib.request.HTTPDefaultErrorHandler(),
        urllib.request.UnknownHandler(),
    ):
        opener.add_handler(handler)
    return opener
