"""Runs `grid ui` beside a real peer, and sends it the requests that a browser would."""

from __future__ import annotations

import http.client
import json
from contextlib import closing
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from tests import PATIENCE_S
from tests.e2e.grids import Peer


class Answer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        assert self.status == 200, self.body
        return json.loads(self.body)

    @property
    def error(self) -> tuple[int, str]:
        return self.status, json.loads(self.body)["error"]["code"]


class Ui:
    """A running `grid ui`, and a tab that has signed in with its link."""

    def __init__(self, peer: Peer, *options: str) -> None:
        self.process = peer.begin("ui", "--no-open", *options)
        link = urlsplit(self.process.lines_until("stdout", "http://"))
        self.port, self.code, self.token = link.port, link.fragment.removeprefix("code="), ""
        self.token = self("/api/session", {"code": self.code}).json["token"]

    def __call__(self, path: str, body: Any = None, **headers: str) -> Answer:
        return request(self.port, path, body, **{"Authorization": f"Bearer {self.token}"} | headers)


def request(port: int, path: str, body: Any = None, **headers: str) -> Answer:
    """Send a GET, or a POST if there is a body. A body is sent as JSON unless it is bytes."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body)
    with closing(http.client.HTTPConnection("127.0.0.1", port, PATIENCE_S)) as connection:
        connection.request("GET" if body is None else "POST", path, data, headers)
        response = connection.getresponse()
        return Answer(response.status, response.headers, response.read())
