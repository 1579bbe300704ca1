"""Builds tiny conda packages, and serves them from channels on loopback."""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.doubles import packages

PLACEHOLDER = "/opt/anaconda1anaconda2anaconda3"
"""The text in a package's files that its installation replaces with the prefix."""


@dataclass
class Server:
    """A server whose channels are the subfolders of `folder`."""

    folder: Path
    url: str
    requests: list[str]

    @property
    def downloads(self) -> list[str]:
        """The names of the package files that were asked for."""
        return [path.rpartition("/")[2] for path in self.requests if path.endswith("0.tar.bz2")]

    def add(
        self,
        name: str,
        files: Mapping[str, str | Path] | None = None,
        version: str = "1.0",
        depends: Sequence[str] = (),
        channel: str = "conda-forge",
        build: str = "0",
    ) -> Path:
        """Publish a package, and return its file. A `Path` in `files` is a symbolic link's target.

        By default, the package has one program, which prints its name and version.
        """
        files = files or {f"bin/{name}": f"#!/bin/sh\necho {name} {version}\n"}
        record = {"name": name, "version": version, "build": build, "build_number": 0}
        record |= {"depends": [*depends], "subdir": "noarch", "noarch": "generic"}
        paths = [
            {"_path": path, "path_type": "softlink" if isinstance(text, Path) else "hardlink"}
            | ({"prefix_placeholder": PLACEHOLDER, "file_mode": "text"} if PLACEHOLDER in str(text) else {})
            for path, text in files.items()
        ]  # fmt: skip
        info = {"info/index.json": record, "info/paths.json": {"paths": paths, "paths_version": 1}}
        file = self.folder / channel / "noarch" / f"{name}-{version}-{build}.tar.bz2"
        file.parent.mkdir(parents=True, exist_ok=True)
        with tarfile.open(file, "w:bz2") as archive:
            for path, text in {**files, **{key: json.dumps(info[key]) for key in info}}.items():
                member = tarfile.TarInfo(path)
                member.mode = 0o755
                if isinstance(text, Path):
                    member.type, member.linkname = tarfile.SYMTYPE, str(text)
                else:
                    member.size = len(text.encode())
                archive.addfile(member, io.BytesIO(str(text).encode()))
        index = file.with_name("repodata.json")
        listed = json.loads(index.read_text())["packages"] if index.exists() else {}
        listed[file.name] = record | {"sha256": hashlib.sha256(file.read_bytes()).hexdigest()}
        index.write_text(json.dumps({"packages": listed}))
        return file


@contextmanager
def serve(folder: Path, password: str = "") -> Iterator[Server]:
    """Serve channels. With a `password`, only `packages.USER` may read them."""
    with packages.serve(folder, password) as index:

        def content(path: str) -> bytes | None:
            file = folder / path.strip("/")
            return file.read_bytes() if file.is_file() else None

        index.content = content  # type: ignore[method-assign]
        yield Server(folder, index.url.removesuffix("/simple"), index.requests)
