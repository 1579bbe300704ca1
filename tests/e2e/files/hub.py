"""A small Hugging Face Hub on loopback, which answers as the real one does."""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections import Counter
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

from tests import PATIENCE_S

TOKEN = "hf_the_token_of_the_submitter"


@dataclass
class Model:
    """A repository. `restriction` is "private", "gated" or ""."""

    restriction: str = ""
    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)
    references: dict[str, str] = field(default_factory=dict)


class Hub(ThreadingHTTPServer):
    """The server. It runs until `close` is called."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.models: dict[str, Model] = {}
        self.downloads: Counter[str] = Counter()
        """The number of times that each "ORG/MODEL/FILE" has been downloaded."""
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def push(
        self, name: str, files: dict[str, bytes], revision: str = "main", restriction: str = ""
    ) -> str:
        """Add a commit with these files to a model, and return the commit's hash."""
        model = self.models.setdefault(name, Model(restriction))
        commit = hashlib.sha1(f"{name} {len(model.commits)}".encode()).hexdigest()
        model.commits[commit], model.references[revision] = files, commit
        return commit

    def variables(self, cache: Path) -> dict[str, str]:
        """Return the environment of a user who has this hub, no token, and caches in `cache`."""
        return {
            "HF_ENDPOINT": self.url,
            "HF_HOME": str(cache),
            "HF_HUB_CACHE": str(cache / "hub"),
            "HF_TOKEN": "",
            "HF_HUB_OFFLINE": "",
            "HF_HUB_ETAG_TIMEOUT": str(int(PATIENCE_S)),
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "XDG_CACHE_HOME": str(cache),
        }


class _Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        path = urlsplit(self.path).path
        found = re.fullmatch(r"/api/models/(.+)/revision/([^/]+)()", path) or re.fullmatch(
            r"/(.+)/resolve/([^/]+)/(.+)", path
        )
        name, revision, file = map(unquote, found.groups()) if found else ("", "", "")
        model = self.server.models.get(name)
        has_token = self.headers["Authorization"] == f"Bearer {TOKEN}"
        if model is None or (model.restriction == "private" and not has_token):
            return self._answer(401)
        commit = model.references.get(revision, revision)
        if (files := model.commits.get(commit)) is None:
            return self._answer(404, {"X-Error-Code": "RevisionNotFound"})
        if not file:
            described = {
                "id": name,
                "sha": commit,
                "private": model.restriction == "private",
                "gated": model.restriction == "gated" and "manual",
                "siblings": [{"rfilename": each} for each in files],
            }
            return self._answer(200, body=json.dumps(described).encode())
        if model.restriction == "gated" and not has_token:
            return self._answer(401, {"X-Error-Code": "GatedRepo"})
        if file not in files:
            return self._answer(404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit})
        self.server.downloads[f"{name}/{file}"] += self.command == "GET"
        etag = hashlib.sha256(files[file]).hexdigest()
        return self._answer(200, {"X-Repo-Commit": commit, "ETag": f'"{etag}"'}, files[file])

    do_HEAD = do_GET

    def _answer(
        self, status: int, headers: dict[str, str] | None = None, body: bytes = b""
    ) -> None:
        self.send_response(status)
        for name, value in {**(headers or {}), "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
