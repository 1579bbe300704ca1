"""Splits an `s3://` or `https://` URL into the address of a table and our own options.

`places.py` makes a `Place` from the two. A URL that contains a credential is rejected, and no error
message here repeats the credential.
"""

from __future__ import annotations

import os
import re
import urllib.parse
from typing import TypeAlias

from grid.api.extension import secrets
from grid.data.sql.errors import SqlError

KINDS = {"s3": "s3", "s3a": "s3", "http": "web", "https": "web"}
"""The kind of place for each scheme."""
MACHINE = "on_machine"
"""The option that names the machine whose `localhost` is meant. `grid sql` adds it."""
TRAVEL = ("version", "snapshot", "as_of")
"""The options that select an older version of a lake table."""
_S3_OPTIONS = ("secret", "endpoint", "region", "anonymous", *TRAVEL)
_VARIABLES = {
    "endpoint": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "GRID_S3_ENDPOINT"),
    "region": ("AWS_REGION", "AWS_DEFAULT_REGION", "GRID_S3_REGION"),
}
"""The variables that supply an option of S3, in order. The last is set by `for_submission`."""
_CREDENTIAL = re.compile(
    r"://[^/?#]*@|^s3a?://[^/]*:"
    r"|[?&](key|[\w.-]*(signature|token|password|credential|api.?key|access.?key(.?id)?)"
    r"|([\w.-]*[_.-])?(sig|auth|jwt|hmac)|[\w.-]+secret)=[^&]",
    re.IGNORECASE,
)
"""Matches a user name, or a parameter such as those in the signed URLs of S3, Azure and GitHub."""

UrlOptions: TypeAlias = dict[str, str]
"""The options in the query of a table's URL."""


def kind_of(text: str) -> str:
    """Return "s3" or "web" if `text` is such a URL, and otherwise ""."""
    scheme, separator, _ = text.partition("://")
    return KINDS.get(scheme.lower(), "") if separator else ""


def refuse_credential(text: str) -> None:
    """Raise SqlError if `text` is an S3 or web URL that seems to contain a credential."""
    if (kind := kind_of(text)) and _CREDENTIAL.search(text):
        what, url = (
            ("KEY_ID:SECRET_KEY", "s3://BUCKET/PATH")
            if kind == "s3"
            else ("the whole URL", "https://HOST/PATH")
        )
        raise SqlError(
            "a key, token or signature in a URL would be kept in the job's record on other "
            f"machines. Type: grid secret NAME, give it {what}, then write {url}?secret=NAME"
        )


def split(text: str) -> tuple[str, UrlOptions]:
    """Return a URL without our options, and those options. Raises SqlError if it is malformed."""
    refuse_credential(text)
    address, options = (_s3 if kind_of(text) == "s3" else _web)(text)
    if not secrets.NAME.fullmatch(options.get("secret", "none")):
        raise SqlError("?secret= takes the name of a secret, not its value. Type: grid secret NAME")
    return address, options


def _s3(text: str) -> tuple[str, UrlOptions]:
    """Split an S3 URL. Its options always name the endpoint and the region, so that a view means
    the same bucket in every user's environment.
    """
    # A "?" that no "name=" follows is a wildcard.
    address, *query = re.split(r"\?(?=\w+=)", text.partition("://")[2], maxsplit=1)
    if not re.fullmatch(r"[\w.-]+", address.partition("/")[0], re.ASCII):
        raise SqlError(f"s3://{address} names no bucket. Write s3://BUCKET/PATH")
    options = options_of("".join(query).split("&"))
    if unknown := [key for key in options if key not in (*_S3_OPTIONS, MACHINE)]:
        raise SqlError(
            f"an s3:// URL has no option {unknown[0]}. There are: {', '.join(_S3_OPTIONS)}"
        )
    region = options["region"] = options.get("region") or _setting("region") or "us-east-1"
    if not re.fullmatch(r"[\w-]+", region, re.ASCII):
        raise SqlError(f"{region} is not a region. Write, for example, eu-west-1")
    amazon = f"https://s3.{region}.amazonaws.com"
    if region.startswith("cn-"):
        amazon += ".cn"
    options["endpoint"] = (options.get("endpoint") or _setting("endpoint") or amazon).rstrip("/")
    refuse_credential(options["endpoint"])
    _check_host(options["endpoint"], "the S3 endpoint")
    if options.get("anonymous", "true") != "true":
        raise SqlError(
            "write anonymous=true to read a bucket without keys, or leave it out. "
            "The option anonymous of an s3:// URL has no other value"
        )
    return f"s3://{address}", options


def _setting(key: str) -> str:
    return next(filter(None, map(os.environ.get, _VARIABLES[key])), "")


def for_submission() -> dict[str, str]:
    """Return the environment that gives a submitted script this process's S3 endpoint and region.

    Without it, the script would read Amazon's bucket of the same name. The job's record must not
    hold a credential, so an endpoint that has one is replaced by a placeholder with a user name.
    `split` then raises the same error as for the real endpoint.
    """
    environment = {}
    for key, names in _VARIABLES.items():
        if value := _setting(key):
            if _CREDENTIAL.search(value):
                value = "https://withheld@invalid"
            environment[names[-1]] = value
    return environment


def _web(text: str) -> tuple[str, UrlOptions]:
    """Split a web URL. All parameters but ours are the server's, and stay as they were written."""
    address, _, query = text.partition("#")[0].partition("?")
    _check_host(address, "the URL")
    our_parameters = [
        each for each in query.split("&") if each.startswith(("secret=", f"{MACHINE}="))
    ]
    server_query = "&".join(each for each in query.split("&") if each not in our_parameters)
    url = f"{address}?{server_query}" if server_query else address
    return url, options_of(our_parameters)


def options_of(parameters: list[str]) -> UrlOptions:
    """Decode parameters of the form `name=value`."""
    # `parse_qsl` would turn the "+" of a time zone into a space.
    pairs = (each.partition("=") for each in parameters if each)
    return {key: urllib.parse.unquote(value) for key, _, value in pairs}


def _check_host(url: str, what: str) -> None:
    try:
        parts = urllib.parse.urlsplit(url)
        is_valid = kind_of(url) == "web" and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or re.search(r"[^!-~]", parts.netloc):
        raise SqlError(f"{what} {url} is not valid. Write https://HOST or http://HOST:PORT")
