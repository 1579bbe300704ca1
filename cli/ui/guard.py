"""Decides which requests reach the page's server, and limits what each may cost.

The page can invite machines and read all jobs' output, but its port is open to every user of the
machine and, through the browser, to every web site. These rules keep them out:

- `Host` must name loopback. A site that points its own name at 127.0.0.1 (DNS rebinding) sends that
  name. The port may be any, because `ssh -L` can change it and rebinding depends on the name alone.
- `Origin`, if present, must be the same host and port. That excludes pages on other loopback ports.
- Every path below /api/ needs a token in the `Authorization` header, except those that carry a
  secret of their own. There is no cookie, because browsers send cookies to all ports of a host.
"""

from __future__ import annotations

import json
import re
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final

import trio
from starlette.datastructures import MutableHeaders
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from cli.ui.passes import Passes
from grid.ipc.control_client import ControlError

BODY_BYTES_MAX: Final = 32 << 10
"""The largest body of a request. The longest real one holds a file's name."""
BODY_S: Final = 5.0
"""The time that a client has to send a request's body."""
SESSION_PATH: Final = "/api/session"
DOWNLOAD_PATH: Final = "/api/download/"
NEW_LINK: Final = "press Enter in the terminal where grid ui runs, and open the new link"
HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
STATUSES: Final = {
    "bad-request": 400,
    "unauthorized": 401,
    "forbidden": 403,
    **dict.fromkeys(("not-found", "unknown-job", "unknown-file", "removed"), 404),
    "too-slow": 408,
    "too-large": 413,
    **dict.fromkeys(("busy", "no-peer", "peer-lost", "leader-unreachable", "no-leader"), 503),
}
"""The HTTP status for each code of an error. Any other refusal by the peer has the status 409."""
_LOOPBACK: Final = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:[0-9]{1,5})?")


def json_response(value: Any, status: int = 200) -> Response:
    """Return `value` as JSON. It is ASCII, because names may contain lone surrogates."""
    return Response(json.dumps(value, separators=(",", ":")), status, None, "application/json")


@dataclass(eq=False)
class Guard:
    """An ASGI application that passes acceptable requests on, and turns errors into JSON.

    The inner application finds the request's body in `request.state.body`. Whatever it adds to the
    `ExitStack` in `request.state.resources` is closed when the response has ended.
    """

    _app: ASGIApp
    _tokens: Passes[bool]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            return await self._app(scope, receive, send)
        if scope["type"] == "websocket":
            return await send({"type": "websocket.close"})
        has_begun = False

        async def send_guarded(message: Message) -> None:
            nonlocal has_begun
            if message["type"] == "http.response.start":
                has_begun = True
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        try:
            await self._serve(Request(scope, receive), send_guarded)
        except ClientDisconnect:
            pass
        except ControlError as error:
            # A download that breaks off is shorter than it announced, so the browser discards it.
            if not has_begun:
                await _refuse(error, scope, receive, send_guarded)

    async def _serve(self, request: Request, send: Send) -> None:
        _check_site(request)
        path = request.scope["path"]
        needs_token = path.startswith("/api/") and not (
            path == SESSION_PATH or path.startswith(DOWNLOAD_PATH)
        )
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if needs_token and not (scheme == "Bearer" and self._tokens.redeem(token)):
            raise ControlError("unauthorized", "this tab is not signed in", NEW_LINK)
        request.state.body = await _read_body(request)
        with ExitStack() as request.state.resources:
            await self._app(request.scope, request.receive, send)


def _check_site(request: Request) -> None:
    """Raise ControlError if a request is addressed to another name, or comes from another site."""
    host = request.headers.get("host", "")
    if not _LOOPBACK.fullmatch(host):
        message = "grid ui answers only to the names 127.0.0.1 and localhost"
        raise ControlError("forbidden", message, "open the link that grid ui printed")
    if request.headers.get("origin", f"http://{host}") != f"http://{host}":
        raise ControlError(
            "forbidden", "other web sites can't use grid ui", "open the link that grid ui printed"
        )


async def _read_body(request: Request) -> bytes:
    body = b""
    with trio.move_on_after(BODY_S):
        async for chunk in request.stream():
            if len(body := body + chunk) > BODY_BYTES_MAX:
                raise ControlError(
                    "too-large",
                    f"the browser's request to grid ui is over {BODY_BYTES_MAX >> 10} KiB",
                    "reload the page. If this happens again, it is a bug of peergrid: "
                    "please report it",
                )
        return body
    raise ControlError("too-slow", f"the request did not arrive within {BODY_S:g} s", "try again")


async def _refuse(error: ControlError, scope: Scope, receive: Receive, send: Send) -> None:
    async def discard_body() -> None:
        # Hypercorn can't end a response while its queue is full of unread parts of the body.
        while True:
            await receive()

    fields = {"code": error.code, "message": error.message, "hint": error.hint}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(discard_body)
        await json_response({"error": fields}, STATUSES.get(error.code, 409))(scope, receive, send)
        nursery.cancel_scope.cancel()
