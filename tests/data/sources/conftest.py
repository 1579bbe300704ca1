"""A real PostgreSQL server on loopback, and queries whose tasks run in the test's own process."""

from __future__ import annotations

import glob
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import grid
from grid.api.session import current
from tests import PATIENCE_S
from tests.program import until

PASSWORD = "open sesame&4711"


@dataclass(frozen=True)
class Server:
    programs: Path
    port: int

    def url(self, table: str, database: str = "postgres") -> str:
        return f"postgresql://ada@127.0.0.1:{self.port}/{database}/{table}"

    def run(self, statements: str, database: str = "postgres") -> None:
        command = [self.programs / "psql", "-qX", self.url("", database)[:-1], "-c", statements]
        variables = {"PGPASSWORD": PASSWORD, "PGCLIENTENCODING": "UTF8"}
        subprocess.run(command, env=variables, check=True, timeout=PATIENCE_S)


@pytest.fixture(scope="session")
def postgres() -> Iterator[Server]:
    initdb = shutil.which("initdb") or max(
        glob.glob("/usr/lib/postgresql/*/bin/initdb"), default=None
    )
    if initdb is None:
        pytest.skip(
            "PostgreSQL's server is not installed: no initdb on PATH or in /usr/lib/postgresql"
        )
    # PostgreSQL refuses to run as root.
    user = "nobody" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as folder, socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        server = Server(Path(initdb).resolve().parent, reserved.getsockname()[1])
        Path(folder, "password").write_text(PASSWORD)
        for path in (folder, f"{folder}/password") if user else ():
            shutil.chown(path, "nobody")
        how: dict[str, Any] = {"user": user, "cwd": folder, "stdout": subprocess.DEVNULL}
        subprocess.run(
            [
                initdb,
                "-Uada",
                "-Apassword",
                "--pwfile=password",
                "-EUTF8",
                "--no-locale",
                "-N",
                "db",
            ],
            check=True,
            **how,
        )
        address = ["-h", "127.0.0.1", "-p", str(server.port)]
        with subprocess.Popen(
            [server.programs / "postgres", "-Ddb", "-F", "-k", "", *address], **how
        ) as process:
            try:
                until(
                    lambda: not subprocess.call([server.programs / "pg_isready", "-q", *address]),
                    "PostgreSQL answers",
                )
                yield server
            finally:
                process.send_signal(signal.SIGINT)


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Change to an empty working folder, on a machine that has not joined a grid."""
    for name, value in {
        "GRID_IN_PROCESS": "1",
        "GRID_HOME": str(tmp_path / "home"),
        "SHOP": PASSWORD,
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    if (session := current.attached()) is not None:
        current.leave(session)


def rows(query: str, /, **tables: Any) -> list[tuple[Any, ...]]:
    return [tuple(row.values()) for row in grid.sql(query, **tables).to_arrow().to_pylist()]
