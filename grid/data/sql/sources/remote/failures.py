"""The limits on waiting and retrying, and the messages, that `s3.py` and `web.py` share."""

from __future__ import annotations

import re

from grid.data.sql.errors import SqlError

RETRIES_MAX = 5
"""The number of times that a request is repeated after a server's error or a lost connection."""
PAUSE_S = 0.2
"""The pause before the first retry. Each later pause is up to twice as long as the one before."""
RETRY_AFTER_MAX_S = 120
"""The longest that one request waits in total because a web server has sent `Retry-After`."""
SILENCE_S = 30
"""The time after which a server that sends nothing counts as lost."""
CHUNK_BYTES = 1 << 20
"""The amount of a response that is held in memory."""
# The explanation for each pattern in a library's error text. The first match counts.
_CAUSES = {
    "certificate": (
        "its certificate is not trusted or not valid for that host. For a private authority, "
        "set SSL_CERT_FILE (on a grid, before grid join)"
    ),
    "refused": "it refused the connection. Check the port, and that the server is running",
    "dns error|name or service|name resolution|nodename": (
        "its host name is unknown. Check the spelling, and this machine's DNS"
    ),
    "timed ?out": f"it didn't answer within {SILENCE_S} seconds. Check the address, or try later",
    "unreachable|no route": "this machine has no route to it. Check the network or VPN",
    "wrong.version|InvalidContentType|record.layer": "it doesn't speak TLS. Try http://",
    "empty path segment|illegal": (
        "a key has an empty part or a control character. Correct the URL, or rename that object"
    ),
    "invalid list response|ETag|Content-Range|non-partial": (
        "it doesn't answer as S3 does. Check ?endpoint= in the URL, or AWS_ENDPOINT_URL"
    ),
}


def changed(url: str) -> SqlError:
    """Return the error for an object that is no longer the one that the query listed."""
    return SqlError(f"{url} was changed or removed while the query read it. Run the query again")


def other_bytes(url: str) -> SqlError:
    """Return the error for a response that has another part of the file than was requested."""
    return SqlError(
        f"can't read {url}: the server sent other bytes than were asked for. "
        "Download the file, and store it with grid put"
    )


def of_connection(error_text: str) -> str:
    """Explain a failure without an HTTP status, given a library's text.

    The result never quotes that text, because it may contain a signed URL.
    """
    error_text = re.sub(r"https?://\S+", "", error_text)
    return next(
        (why for pattern, why in _CAUSES.items() if re.search(pattern, error_text, re.IGNORECASE)),
        f"the connection was lost, in each of {RETRIES_MAX + 1} attempts. Try again later",
    )
