"""Lists and reads the objects of an S3 bucket, with the package `obstore`.

Given no keys, that package would ask the cloud's instance metadata service for the machine's own.
A job must not get those, so every client either has explicit keys or doesn't sign its requests.

A server's error response can quote the request, including its token. Messages therefore take only
the error's code from it.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import os
import posixpath
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from grid.api.extension import secrets
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import access
from grid.data.sql.sources.places import Place
from grid.data.sql.sources.remote import failures

CLIENTS_MAX = 16
"""The number of clients that a process keeps, so that its tasks reuse their connections."""
PAGE_KEYS = 1000
"""The number of keys in one page of a listing. S3 allows no more."""


def size_and_version(place: Place, url: str) -> tuple[int, str] | None:
    """Return the size and ETag of the object at `url`, or None if there is no such object."""
    from obstore.exceptions import BaseError

    with _client(place, url) as (client, key):
        try:
            # The answer to a HEAD request would not say why it failed.
            metadata = client.get(key, options={"range": (0, 1)}).meta
        except (FileNotFoundError, BaseError) as error:
            # The client library gives S3's error code only as a part of its text. An object
            # whose first byte is an invalid range is empty.
            if "InvalidRange" in str(error):
                return 0, ""
            # A user who may list only some folders is denied every name that has no object.
            if re.search("NoSuchKey|AccessDenied", str(error)) and _is_listable(client, key):
                return None
            if isinstance(error, FileNotFoundError) and "NoSuchBucket" not in str(error):
                return None
            raise
        return metadata["size"], metadata["e_tag"] or ""


def _is_listable(client: Any, key: str) -> bool:
    from obstore.exceptions import BaseError

    with contextlib.suppress(FileNotFoundError, BaseError):
        return bool(next(client.list(key, chunk_size=1), None))
    return False


def below(place: Place, url: str, prefix: str = "") -> Iterator[tuple[str, int, str]]:
    """Yield the URL, size and ETag of each object below the folder `url` whose path there begins
    with `prefix`.

    The library can list only whole folders. S3 sorts its keys, so we start the listing just before
    the prefix, and end it with the page that passes the prefix.
    """
    with _client(place, url) as (client, folder):
        start = posixpath.join(folder, prefix)
        before = _just_before(prefix)
        offset = posixpath.join(folder, before) if before else None
        for page in client.list(folder or None, offset=offset, chunk_size=PAGE_KEYS):
            for each in page:
                if each["path"].startswith(start):
                    yield f"s3://{_bucket(url)}/{each['path']}", each["size"], each["e_tag"] or ""
            # A server that doesn't sort its keys may have further matches on any page.
            keys = [each["path"] for each in page]
            if keys[-1][: len(start)] > start and keys == sorted(keys):
                return


def _just_before(name: str) -> str:
    """Return a name that sorts before `name`, and after nearly all others that do, or else ""."""
    if not name:
        return ""
    # The library rejects a key with an empty part or a control character, and "/" precedes "0".
    previous = "." if name[-1] == "0" else chr(ord(name[-1]) - 1)
    if not previous.isprintable():
        return _just_before(name[:-1])
    return name[:-1] + previous + chr(sys.maxunicode)


def download(place: Place, url: str, version: str, start: int, end: int, out: IO[bytes]) -> None:
    """Write the object's bytes from `start` up to `end` to `out`, if its ETag is `version`."""
    from obstore.exceptions import BaseError

    with _client(place, url) as (client, key):

        def get(end: int) -> Any:
            response = client.get(key, options={"range": (start, end)})
            # Servers differ in whether a listing puts an ETag in quotes, and not all of them obey
            # If-Match. Comparing here works with every one.
            if (response.meta["e_tag"] or "").strip('"') != version.strip('"'):
                raise failures.changed(url)
            return response

        response = get(end)
        position = out.tell()
        try:
            out.writelines(response.stream(failures.CHUNK_BYTES))
        except BaseError:
            # The library can't resume a broken response if the object has changed, and its error
            # doesn't name that cause. Request one byte, so that `get` reports a changed ETag.
            get(start + 1)
            raise
        if out.tell() - position != end - start:
            raise failures.other_bytes(url)


def _bucket(url: str) -> str:
    return url.split("/")[2]


@contextlib.contextmanager
def _client(place: Place, url: str) -> Iterator[tuple[Any, str]]:
    """Yield a client for the bucket of `url`, and the key in it. Its errors become SqlErrors."""
    from obstore.exceptions import BaseError

    endpoint = place.options["endpoint"]
    region = place.options["region"]
    keys = _keys(place)
    try:
        yield (
            _connect(_bucket(url), endpoint, region, keys),
            url.removeprefix(f"s3://{_bucket(url)}").strip("/"),
        )
    except (BaseError, FileNotFoundError, ValueError) as error:
        raise _explained(error, url, endpoint, region, bool(keys)) from None


def _keys(place: Place) -> tuple[str, ...]:
    """Return the key's id, the secret key and perhaps a session token, or () to send no keys."""
    name = place.options.get("secret")
    if "anonymous" in place.options:
        return ()
    text = secrets.aws_keys() if name is None else access.secret(name, place.path)
    # The library aborts on a character that an HTTP header can't hold.
    keys = tuple(re.split(r"[:\s]+", text.strip(), maxsplit=2)) if text else ()
    if keys and (len(keys) < 2 or not all(re.fullmatch(r"[!-~]+", key) for key in keys)):
        raise SqlError(
            f"{f'the secret {name}' if name else 'the environment'} has no valid S3 keys. "
            f"Type: {secrets.how_to_set(name or 'NAME')}, and give it KEY_ID:SECRET_KEY"
        )
    return keys


@functools.lru_cache(CLIENTS_MAX)
def _connect(bucket: str, endpoint: str, region: str, keys: tuple[str, ...]) -> Any:
    from obstore.store import S3Store

    def credentials() -> Any:
        names = ("access_key_id", "secret_access_key", "token")
        return {"expires_at": None, **dict(zip(names, keys, strict=False))}

    client_options: Any = {
        "allow_http": True,
        "connect_timeout": f"{failures.SILENCE_S}s",
        "read_timeout": f"{failures.SILENCE_S}s",
        # The default of 30 seconds for a whole response is too short for a slow link.
        "timeout": "1day",
    }
    if os.path.isfile(authorities := os.environ.get("AWS_CA_BUNDLE", "")):
        client_options["root_certificate"] = Path(authorities).read_bytes()
    # The library takes any setting that we leave out from the environment.
    return S3Store(
        bucket,
        endpoint=endpoint,
        aws_endpoint_url_s3=endpoint,
        region=region,
        virtual_hosted_style_request=False,
        skip_signature=not keys,
        credential_provider=credentials,
        client_options=client_options,
        retry_config={
            "max_retries": failures.RETRIES_MAX,
            "backoff": {"init_backoff": datetime.timedelta(seconds=failures.PAUSE_S)},
        },
    )


def _explained(error: Exception, url: str, endpoint: str, region: str, signed: bool) -> SqlError:
    """Return an error that says why a request failed, and what to do about it."""
    error_text = str(error)
    code_match = re.search(
        r"<Code>(\w+)<|status code: (\d+[\w ]*)(?!.*<Code>)", error_text, re.DOTALL
    )
    code = (code_match[1] or code_match[2]) if code_match else ""
    region_match = re.search(r"<Region>([\w-]+)<", error_text)
    if code in ("NoSuchKey", "InvalidRange") or "Precondition" in error_text:
        return failures.changed(url)
    if (
        code in ("AuthorizationHeaderMalformed", "InvalidRegion")
        or "redirect" in error_text.lower()
    ):
        suggested_region = (
            region_match[1] if region_match and region_match[1] != region else "REGION"
        )
        why = (
            f"the bucket is not in the region {region}. "
            f"Add ?region={suggested_region} or set AWS_REGION"
        )
    elif code == "NoSuchBucket":
        why = f"{endpoint} has no bucket {_bucket(url)}. Check its name, or add ?endpoint=URL"
    elif re.search("Denied|Forbidden|Unauthorized|Key|Signature|Token", code):
        why = (
            f"{endpoint} refused the keys ({code}). Check that they are current and may list and "
            "read it. For a public bucket, add ?anonymous=true"
            if signed
            else f"{endpoint} wants keys ({code}). Type: grid secret NAME, give it "
            "KEY_ID:SECRET_KEY, and add ?secret=NAME. A query also takes AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY from the shell, but a view doesn't"
        )
    elif code:
        why = f"{endpoint} answered {code}. Try again later, or ask the server's administrator"
    else:
        why = f"{endpoint}: {failures.of_connection(error_text)}"
    return SqlError(f"can't read {url}: {why}")
