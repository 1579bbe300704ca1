"""Runs pip and uv in a shell job, so that they use its layer of packages (see `layer.py`).

The layer has a copy of this file as its module `pip`, which `python -m pip` and `%pip` run, and
which its program `uv` runs with `--as-uv`. That Python may be an old one from conda, so this file
needs only the standard library.

Without the network, both tools run offline. They then fail at once if they need an index, and still
succeed for a local wheel or for a package that is there.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import runpy
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

OFFLINE_SHELL = os.environ.get("GRID_OFFLINE_SHELL")
"""The job's id, if its sandbox has no network."""
CHANGING = {"install", "add", "sync"}
UV_COMMANDS = {"run", "pip", "add", "remove", "sync", "venv", "tool", "python", "init", "build"}
"""The first of these among uv's arguments is taken for its command."""


def _find_pip() -> bool:
    """Make `pip` the job's own or else the one that comes with Python. Return False for neither."""
    sys.path.remove(os.path.dirname(__file__))
    sys.path += map(str, Path(os.__file__).parent.glob("ensurepip/_bundled/pip-*.whl"))
    sys.modules.pop("pip", None)
    return importlib.util.find_spec("pip") is not None


def _run_pip(words: list[str]) -> object:
    """Run pip, or `uv pip` if this machine has none, and return its exit status."""
    if not _find_pip():
        return _run_uv(["pip", *(word for word in words if word not in ("-y", "--yes"))])
    os.environ["PIP_DISABLE_PIP_VERSION_CHECK"] = "1"
    if OFFLINE_SHELL:
        os.environ.update(PIP_NO_INDEX="1", PIP_RETRIES="0")
    try:
        runpy.run_module("pip", run_name="__main__", alter_sys=True)
    except SystemExit as end:
        return end.code
    return 0


def _run_uv(words: list[str]) -> int:
    """Run uv, and return its exit status."""
    uv = os.environ["GRID_UV"]
    command = next((word for word in words if word in UV_COMMANDS), "")
    # A link to uv's cache would let an edit in this shell reach other jobs.
    defaults = {"UV_LINK_MODE": "copy", "UV_OFFLINE": "1" if OFFLINE_SHELL else "0"}
    uses_layer = command in ("run", "pip", "add", "remove", "sync") and not _has_own_environment()
    if uses_layer and command == "pip":
        defaults["VIRTUAL_ENV"] = sys.prefix
    elif uses_layer:
        defaults.update(UV_PROJECT_ENVIRONMENT=sys.prefix, UV_PYTHON=sys.executable)
    if uses_layer and command == "run":
        defaults["UV_NO_SYNC"] = "1"
    env = {**defaults, **os.environ}
    if command not in ("pip", "add", "remove", "sync"):
        # Python ignores this signal, and the user's program would inherit that.
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        os.execve(uv, [uv, *words], env)
    with _stubs() if uses_layer and "uninstall" not in words else contextlib.nullcontext():
        # Ctrl-C reaches uv too, whose end must come before the stubs are removed.
        signal.signal(signal.SIGINT, lambda *_: None)
        status = subprocess.call([uv, *words], env=env)
    return status if status >= 0 else 128 - status


def _has_own_environment() -> bool:
    """Return True if the user has activated another environment, or made a .venv in this shell."""
    if os.environ.get("VIRTUAL_ENV", sys.prefix) != sys.prefix:
        return True
    # An older one is from another machine, and uv would delete it if its Python is missing here.
    start_s = Path(sys.prefix, "pyvenv.cfg").stat().st_mtime
    marks = (folder / ".venv/pyvenv.cfg" for folder in (Path.cwd(), *Path.cwd().parents))
    return any(os.path.exists(mark) and mark.stat().st_mtime >= start_s for mark in marks)


@contextlib.contextmanager
def _stubs() -> Iterator[None]:
    """Show the job's packages to uv, which follows no .pth file and would install them again.

    A stub has a package's metadata and owns no other file, so uv can safely replace it.
    """
    [site] = Path(sys.prefix).glob("lib/python*/site-packages")
    seen = {each.metadata["Name"] for each in metadata.distributions(path=[str(site)])}
    # uv removes a stub's mark when it installs the real package in its place.
    marks = []
    try:
        for folder in filter(None, sys.path):
            for info in Path(folder).glob("*.dist-info"):
                if (name := metadata.Distribution.at(info).metadata["Name"]) not in seen:
                    seen.add(name)
                    stub = site / info.name
                    stub.mkdir(exist_ok=True)
                    marks.append(stub / "STUB")
                    marks[-1].touch()
                    for part in {"METADATA", "WHEEL", "entry_points.txt"} & {*os.listdir(info)}:
                        shutil.copyfile(info / part, stub / part)
                    record = [f"{info.name}/{part},,\n" for part in (*os.listdir(stub), "RECORD")]
                    (stub / "RECORD").write_text("".join(record))
        yield
    finally:
        for mark in filter(Path.exists, marks):
            shutil.rmtree(mark.parent)


def _main(words: list[str]) -> None:
    status = _run_uv(words[1:]) if words[:1] == ["--as-uv"] else _run_pip(words)
    if status and OFFLINE_SHELL and CHANGING.intersection(words):
        print(
            "grid: this shell has no network. To add a package to it, type on your own machine: "
            f"grid shell {OFFLINE_SHELL} --with PACKAGE",
            file=sys.stderr,
        )
    sys.exit(status)  # type: ignore[arg-type]


if __name__ == "__main__":
    _main(sys.argv[1:])
elif __name__ == "pip":
    # A program that imports pip gets the real one.
    _find_pip()
    importlib.import_module("pip")
