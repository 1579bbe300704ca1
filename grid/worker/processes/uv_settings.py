"""Selects the settings of this machine that apply when uv installs a job's packages.

uv's settings are of three kinds, whether they come from variables or from a `uv.toml`:

- Some say where packages come from and how to get them: indexes, credentials, certificates,
  proxies, the cache. These always apply.
- Some choose versions, such as constraints and `exclude-newer`. These apply only on the submitter's
  machine. A job's lock is final, and a peer that obeyed them would reject it or omit a package.
- The rest say what a command does, such as `compile-bytecode` and `target`. These never apply.

`tools.py` filters the variables. uv can't be told to ignore a part of a file, so this module writes
a filtered copy of the files.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import tomllib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import tomli_w
import trio

from grid.worker.processes import indexes, tools

_LOCATIONS: Final = ("index-url", "extra-index-url", "find-links", "url")
"""The keys whose values are URLs, or paths relative to the file."""
_KEPT: Final = frozenset(
    {
        *_LOCATIONS,
        *("pip", "index", "no-index", "index-strategy", "torch-backend", "offline"),
        *("name", "default", "explicit", "format", "authenticate", "ignore-error-codes"),
        *("keyring-provider", "native-tls", "system-certs", "tls-ca-store"),
        "allow-insecure-host",
        *("http-proxy", "https-proxy", "no-proxy", "concurrent-downloads"),
        *("cache-dir", "no-cache", "cache-control", "preview", "preview-features"),
        *("no-build", "no-build-package", "only-binary", "concurrent-builds"),
        *("config-settings", "extra-build-dependencies", "extra-build-variables"),
    }
)
"""The keys of the first kind, at the top of a file, in `[pip]` or in `[[index]]`."""


@dataclass(frozen=True)
class Settings:
    """The settings under which uv may use this machine's indexes."""

    variables: dict[str, str]
    """The complete environment for uv. It may contain credentials."""
    indexes: indexes.Indexes
    folder: Path
    """A private folder to which uv must be able to write."""


@asynccontextmanager
async def for_installs(cache_dir: Path) -> AsyncIterator[Settings]:
    """Yield this machine's settings, with pip's index if uv has none.

    The settings need a temporary folder in `cache_dir`, which no job may be able to read. Raises
    EnvironmentFailed if uv rejects the settings, and OSError if the disk fails.
    """
    with tempfile.TemporaryDirectory(".tmp", dir=cache_dir) as name:
        folder = Path(name)
        env = tools.install_variables()
        env["TMPDIR"] = name
        # uv understands a later version of TOML than Python does. If we can't read a file, uv gets
        # the originals, and reports any real mistake in them.
        with suppress(tomllib.TOMLDecodeError, UnicodeDecodeError, PermissionError):
            await trio.to_thread.run_sync(_write_filtered, folder / "uv.toml", env)
            env.pop("UV_NO_CONFIG", None)
            env["UV_CONFIG_FILE"] = str(folder / "uv.toml")
        # uv locks the credentials of `uv auth login` in order to read them, and silently goes
        # without them if their folder is read-only. It therefore gets a copy.
        credentials_dir = (
            await tools.run([tools.uv_program(), "auth", "dir"], folder, env)
        ).strip()
        env["UV_CREDENTIALS_DIR"] = str(folder / "credentials")
        with suppress(FileNotFoundError, PermissionError):
            await trio.to_thread.run_sync(
                shutil.copytree, credentials_dir, env["UV_CREDENTIALS_DIR"]
            )
        machine_indexes = await trio.to_thread.run_sync(
            indexes.configured, tools.uv_program(), env, abandon_on_cancel=True
        )
        yield Settings(env | dict(machine_indexes.variables), machine_indexes, folder)


def _write_filtered(target: Path, env: tools.Variables) -> None:
    """Combine the machine's files into `target`, with only the settings of the first kind."""
    settings: dict[str, Any] = {}
    for file in indexes.uv_files(env):
        table = tomllib.loads(file.read_text(encoding="utf-8"))
        settings = _combined(settings, _filtered(table, file.parent))
    settings["index"] = indexes.without_repeats(settings.get("index", []))
    target.write_text(tomli_w.dumps(settings), encoding="utf-8")


def _filtered(value: Any, base: Path, key: str = "pip") -> Any:
    """Return the value of `key` with only the keys in `_KEPT`, and with absolute paths.

    A whole file is filtered like its `[pip]` table, which explains the default `key`.
    """
    if isinstance(value, list):
        return [_filtered(each, base, key) for each in value]
    if isinstance(value, dict) and key in ("pip", "index"):
        return {name: _filtered(each, base, name) for name, each in value.items() if name in _KEPT}
    if isinstance(value, str) and key in _LOCATIONS and "://" not in value:
        return os.path.join(base, value)
    return value


def _combined(first: Any, second: Any) -> Any:
    """Combine two files' values as uv does: lists are joined, and otherwise the first wins."""
    if isinstance(first, dict) and isinstance(second, dict):
        return second | {key: _combined(value, second.get(key)) for key, value in first.items()}
    return first + second if isinstance(first, list) and isinstance(second, list) else first
