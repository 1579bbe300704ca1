"""Installs a release on a host, and runs `agent.py` from it.

The text of this file is sent to the host's own Python, so it imports only the standard library. It
needs neither pip nor root.

A release is unpacked under a temporary name and then renamed. Its folder is named after the release
and the interpreter, so machines that share a home directory share the folder only if it fits both.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import platform
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import venv
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

MARK: Final = "@peergrid-add"
"""The prefix that tells a host's messages from the output of its shell's startup files."""
UNUSED: Final = 3
"""The agent's exit status if no machine runs its release. A new installation is then removed."""


def tell(step: str, **facts: object) -> None:
    """Send a message to `grid add`. Errors are ignored, so a lost session can't abort a restart."""
    with suppress(OSError):
        os.write(1, f"\n{MARK} {step} {json.dumps(facts)}\n".encode())


def ask(step: str, **facts: object) -> Any:
    """Send a message to `grid add`, and return its answer. Raises EOFError if it has hung up."""
    tell(step, **facts)
    return json.loads(input())


def install(folder: Path, packed: bytes) -> None:
    """Create a virtual environment from the result of `release.tarball`. Raises OSError."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".") as temporary:
        new = Path(temporary, "new")
        venv.create(new, symlinks=True)
        (site,) = new.glob("lib/python*/site-packages")
        with tarfile.open(fileobj=io.BytesIO(packed)) as tar:
            tar.extractall(site)
        (site / "bin/uv").rename(new / "bin/uv")
        python = shlex.quote(str(folder / "bin/python"))
        (new / "bin/grid").write_text(f'#!/bin/sh\nexec {python} -P -m cli "$@"\n')
        (new / "bin/grid").chmod(0o755)
        try:
            new.rename(folder)
        except OSError:
            # Another `grid add` may have been faster, here or on a machine with this home folder.
            if not folder.exists():
                raise


def main() -> None:
    """Install the release unless it is there, and run its agent."""
    facts = {
        "abi": sysconfig.get_config_var("SOABI"),
        "python": sysconfig.get_python_version(),
        "machine": platform.machine(),
        "glibc": platform.libc_ver()[1],
    }
    # A release's own Python may know its base by another path than the one that installed it.
    base = os.path.realpath(sys.base_prefix)
    interpreter = hashlib.sha256(repr((facts, base)).encode()).hexdigest()[:8]
    folder = Path.home() / ".local/share/peergrid/releases" / f"{ask('release')}-{interpreter}"
    try:
        if is_new := not folder.exists():
            size = ask("size", **facts)
            tell("archive", **facts)
            install(folder, sys.stdin.buffer.read(size))
    except OSError as error:
        message = f"peergrid can't be installed in {folder.parent}: {error.strerror}"
        hint = "it needs about 150 MB there: make room or allow writing, and run this again"
        tell("failed", code="no-room", message=message, hint=hint)
    else:
        status = subprocess.call([folder / "bin/python", "-I", "-m", "cli.adding.agent"])
        if is_new and status == UNUSED:
            shutil.rmtree(folder)


if __name__ == "__main__":
    main()
