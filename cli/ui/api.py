"""Defines all that a browser can ask of `grid ui`: the page's files and the operations in `Api`.

No request chooses a method of the peer, or a path on the disk. `guard.py` has checked each request
before it gets here. Each request has its own connection to the peer, so a restart of the peer needs
no handling.
"""

from __future__ import annotations

import functools
import itertools
import json
import posixpath
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import quote

import trio
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route, Router

from cli.display.ready import JOIN_LINE
from cli.job_files import Packs
from cli.ui.guard import DOWNLOAD_PATH, NEW_LINK, SESSION_PATH, Guard, json_response
from cli.ui.passes import Passes
from cli.ui.readers import GridReader, JobReader
from cli.ui.report import PAGE
from grid.ipc.answers.following import File
from grid.ipc.answers.members import NewInvite
from grid.ipc.control_client import Client, ConnectionLost, ControlError

T = TypeVar("T")

CODE_S: Final = 300.0
"""The lifetime of a link's code. It leaves time to forward a port."""
DOWNLOAD_TOKEN_S: Final = 30.0
"""The lifetime of a download's URL, which the page opens at once."""
INVITE_HOURS: Final = 24
ANSWER_S: Final = 60.0
"""The time that the peer has to answer, or to begin a download."""
REQUESTS_MAX: Final = 24
"""The number of requests that use the peer at once, of the 64 commands that it serves. Requests
without a valid secret don't get that far, so strangers can't use up the number.
"""
JOBS_REMEMBERED_MAX: Final = 8
"""The number of recently viewed jobs whose traces stay in memory."""
FILE_NAME_CHARS_MAX: Final = 200
MEDIA_TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}


class Api:
    """The page's operations, for the peer in the folder `home`. `app` is the ASGI application."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self.codes: Passes[bool] = Passes(CODE_S, single_use=True)
        self._tokens: Passes[bool] = Passes()
        self._download_tokens: Passes[tuple[str, File]] = Passes(DOWNLOAD_TOKEN_S, single_use=True)
        self._requests = trio.Semaphore(REQUESTS_MAX)
        self._grid = GridReader()
        self._reader = functools.lru_cache(JOBS_REMEMBERED_MAX)(JobReader)
        routes = [
            Route(SESSION_PATH, self.session, methods=["POST"]),
            Route("/api/grid", self.grid),
            Route("/api/pause", self.pause, methods=["POST"]),
            Route("/api/invite", self.invite, methods=["POST"]),
            Route("/api/jobs/{job}", functools.partial(self.read_job, self._job_view)),
            Route(
                "/api/jobs/{job}/output", functools.partial(self.read_job, JobReader.page_output)
            ),
            Route("/api/jobs/{job}/files", functools.partial(self.read_job, JobReader.files)),
            Route("/api/jobs/{job}/file", self.file),
            Route("/api/jobs/{job}/ticket", self.download_token, methods=["POST"]),
            Route("/api/jobs/{job}/cancel", self.cancel, methods=["POST"]),
            Route(DOWNLOAD_PATH + "{token}", self.download),
            Route("/{name:path}", _page_file),
        ]
        self.app = Guard(Router(routes, redirect_slashes=False), self._tokens)

    async def session(self, request: Request) -> Response:
        """Exchange a link's code for a token, which lasts as long as this process."""
        if not self.codes.redeem(_field(request, "code", str)):
            raise ControlError("unauthorized", "this link has expired or has been used", NEW_LINK)
        return json_response({"token": self._tokens.issue(value=True)})

    async def grid(self, request: Request) -> Response:
        return json_response(await self._with_peer(request, self._grid.read))

    async def read_job(
        self, read: Callable[[JobReader, Client], Any], request: Request
    ) -> Response:
        reader = self._reader(_job(request))
        return await self._with_peer(request, lambda client: json_response(read(reader, client)))

    def _job_view(self, reader: JobReader, client: Client) -> object:
        return self._grid.describe(client, reader.trace(client))

    async def pause(self, request: Request) -> Response:
        method = "pause" if _field(request, "paused", bool) else "resume"
        answer = await self._with_peer(request, lambda client: client.call(method))
        self._grid.expire()
        return json_response(answer)

    async def invite(self, request: Request) -> Response:
        """Make the invite that `grid invite` makes without options."""
        terms = {"uses": 1, "expires_s": INVITE_HOURS * 3600.0, "role": "member"}
        answer = await self._with_peer(
            request, lambda client: client.ask(NewInvite, "invite", **terms)
        )
        note = (
            f"The invite admits one machine of a colleague, and expires in {INVITE_HOURS} hours. "
            "For a machine of your own, type: grid invite --same-owner"
        )
        return json_response({"command": JOIN_LINE.format(answer.invite), "note": note})

    async def cancel(self, request: Request) -> Response:
        job = _job(request)
        return json_response(
            await self._with_peer(request, lambda client: client.call("cancel", job=job))
        )

    async def file(self, request: Request) -> Response:
        job = _job(request)
        name = request.query_params.get("name", "")
        return await self._with_peer(
            request, lambda client: _attachment(client, job, self._reader(job).file(client, name))
        )

    async def download_token(self, request: Request) -> Response:
        """Return a URL for one download. A browser that saves a URL to disk sends no token."""
        job = _job(request)
        name = _field(request, "name", str)
        file = await self._with_peer(request, lambda client: self._reader(job).file(client, name))
        return json_response({"url": DOWNLOAD_PATH + self._download_tokens.issue((job, file))})

    async def download(self, request: Request) -> Response:
        job_and_file = self._download_tokens.redeem(request.path_params["token"])
        if job_and_file is None:
            message = "this download link has expired or has been used"
            raise ControlError("unauthorized", message, "click the file on the job's page again")
        return await self._with_peer(request, lambda client: _attachment(client, *job_and_file))

    async def _with_peer(self, request: Request, work: Callable[[Client], T]) -> T:
        """Run `work` in a thread, with a connection that stays open until the response has ended.

        Closing the connection also ends a thread that still waits for the peer.
        """
        try:
            self._requests.acquire_nowait()
        except trio.WouldBlock:
            message = f"grid ui is already serving {REQUESTS_MAX} requests"
            raise ControlError("busy", message, "wait for downloads to end") from None
        resources = request.state.resources
        resources.callback(self._requests.release)
        try:
            client = resources.enter_context(await trio.to_thread.run_sync(Client.open, self._home))
        except ControlError:
            self._grid.expire()
            raise
        with trio.move_on_after(ANSWER_S):
            return await trio.to_thread.run_sync(work, client, abandon_on_cancel=True)
        raise ConnectionLost(f"this machine's peer did not answer within {ANSWER_S:g} s")


async def _page_file(request: Request) -> Response:
    name = request.path_params["name"] or "index.html"
    for file in PAGE.iterdir():
        if file.name == name and (media_type := MEDIA_TYPES.get(posixpath.splitext(name)[1])):
            return Response(file.read_bytes(), media_type=media_type)
    raise ControlError(
        "not-found", "grid ui has nothing at this address", "open the link that grid ui printed"
    )


def _job(request: Request) -> str:
    job: str = request.path_params["job"]
    if not re.fullmatch("[0-9a-f]{64}", job):
        raise ControlError(
            "unknown-job", f"{job[:80]!r} is not the full id of a job", "choose a job from the list"
        )
    return job


def _field(request: Request, name: str, kind: type[T]) -> T:
    """Return a field of the JSON object in a request's body. Raises ControlError."""
    try:
        # Unlike msgspec, `json` accepts the lone surrogates that a file's name may contain.
        value = json.loads(request.state.body)[name]
    except (ValueError, LookupError, TypeError, RecursionError):
        value = None
    if not isinstance(value, kind):
        message = f"the request needs a JSON object whose {name!r} is a {kind.__name__}"
        raise ControlError(
            "bad-request",
            message,
            "reload the page. If this happens again, it is a bug of peergrid: please report it",
        )
    return value


def _attachment(client: Client, job: str, file: File) -> Response:
    """Return a response that streams a job's file, and that a browser saves but never displays."""
    chunks = iter(Packs(client, job).bodies(file))
    # If no machine has the file, this raises an error while a status can still be sent.
    first = next(chunks, b"")
    # A job chooses the name. It must not name a folder, a hidden file, or a header of its own.
    name = re.sub(r"[^\w.,+=()@ -]|^\.", "_", posixpath.basename(file.name)[-FILE_NAME_CHARS_MAX:])
    headers = {
        "Content-Disposition": f"attachment; filename*=UTF-8''{quote(name or 'file')}",
        "Content-Length": str(file.size),
    }
    body = itertools.chain([first], chunks)
    return StreamingResponse(body, headers=headers, media_type="application/octet-stream")
