"""Builds small Python packages, and serves them from a package index on loopback."""

from __future__ import annotations

import base64
import hashlib
import http.server
import io
import re
import tarfile
import threading
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from packaging.utils import canonicalize_name

USER = "ann"


def wheel(
    folder: Path,
    name: str,
    source: str = "",
    version: str = "1.0",
    tag: str = "py3-none-any",
    requires: tuple[str, ...] = (),
    files: Mapping[str, str] | None = None,
) -> Path:
    """Write a wheel that has the module `name` with this `source`, and return its path."""
    name = name.replace("-", "_")
    info = f"{name}-{version}.dist-info"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    extras = re.findall(r'extra == "(.*?)"', " ".join(requires))
    metadata += "".join(f"Provides-Extra: {each}\n" for each in extras)
    entries = {
        f"{name}.py": source,
        **(files or {}),
        f"{info}/METADATA": metadata + "".join(f"Requires-Dist: {each}\n" for each in requires),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n",
    }
    entries[f"{info}/RECORD"] = "".join(f"{each},,\n" for each in [*entries, f"{info}/RECORD"])
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{name}-{version}-{tag}.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for entry, text in entries.items():
            archive.writestr(zipfile.ZipInfo(entry), text)
    return path


def project(built: Path, on_build: str = "") -> dict[str, str]:
    """Return the files of a project that builds the wheel `built`, and runs `on_build` first.

    The project has its own build backend, so building it needs no index.
    """
    name, version, *_ = built.name.split("-")
    return {
        "pyproject.toml": (
            '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
            f'[project]\nname = "{name}"\nversion = "{version}"\n'
        ),
        "backend.py": (
            f"import pathlib\n{on_build}\ndef build_wheel(folder, *_, **__):\n"
            f"    pathlib.Path(folder, {built.name!r}).write_bytes({built.read_bytes()!r})\n"
            f"    return {built.name!r}\n"
        ),
    }


def sdist(
    folder: Path, name: str, source: str = "", version: str = "1.0", on_build: str = ""
) -> Path:
    """Write a source distribution of the module `name`, and return its path."""
    built = wheel(folder, name, source, version)
    files = project(built, on_build)
    built.unlink()
    stem = built.name.removesuffix("-py3-none-any.whl")
    with tarfile.open(path := folder / f"{stem}.tar.gz", "w:gz") as archive:
        for entry, text in files.items():
            member = tarfile.TarInfo(f"{stem}/{entry}")
            member.size = len(text.encode())
            archive.addfile(member, io.BytesIO(text.encode()))
    return path


def pin(*files: Path, marker: str = "") -> str:
    """Return a lock's line that accepts these wheels or source distributions of one release."""
    name, version, *_ = files[0].name.removesuffix(".tar.gz").split("-")
    hashes = "".join(f" --hash=sha256:{_sha256(file)}" for file in files)
    return f"{canonicalize_name(name)}=={version}{f' ; {marker}' if marker else ''}{hashes}\n"


def _sha256(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


@dataclass
class Index:
    """A package index that offers the files in `folder`."""

    folder: Path
    url: str = ""
    """The address to give to uv or pip. It contains no credentials."""
    requests: list[str] = field(default_factory=list)
    """The paths that were asked for, in order."""
    held: dict[str, threading.Event] = field(default_factory=dict)
    """A request whose path contains one of these words is answered only once its event is set."""

    def content(self, path: str) -> bytes | None:
        """Return a package's page or a file, or None if there is nothing at `path`."""
        kind, _, name = path.strip("/").replace("%2B", "+").partition("/")
        files = sorted(self.folder.iterdir())
        if kind == "files":
            return next((file.read_bytes() for file in files if file.name == name), None)
        links = [
            f'<a href="/files/{file.name}#sha256={_sha256(file)}">{file.name}</a>'
            for file in files
            if canonicalize_name(file.name.partition("-")[0]) == name
        ]
        return "\n".join(links).encode() or None


@contextmanager
def serve(folder: Path, password: str = "") -> Iterator[Index]:
    """Serve the files in `folder` as an index. With a `password`, only `USER` may read it.

    The server also answers as an HTTP proxy, with the same files whatever host is asked for.
    """
    folder.mkdir(parents=True, exist_ok=True)
    index = Index(folder)
    credentials = "Basic " + base64.b64encode(f"{USER}:{password}".encode()).decode()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            index.requests.append(self.path)
            for word, released in list(index.held.items()):
                if word in self.path:
                    released.wait()
            if password and self.headers["Authorization"] != credentials:
                self.send_error(401)
            elif (body := index.content(urlsplit(self.path).path)) is None:
                self.send_error(404)
            else:
                self.send_response(200)
                self.send_header("Content-Type", "text/html")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                if self.command == "GET":
                    self.wfile.write(body)

        def do_HEAD(self) -> None:
            self.do_GET()

        def do_CONNECT(self) -> None:
            self.do_GET()

        def log_message(self, format: str, *args: object) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        index.url = f"http://127.0.0.1:{server.server_port}/simple"
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield index
        finally:
            for released in index.held.values():
                released.set()
            server.shutdown()
            thread.join()
