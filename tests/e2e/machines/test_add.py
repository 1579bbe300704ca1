"""Tests `grid add` with real peers. A script imitates `ssh`, and gives each host a home folder."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.e2e.grids import Grid, runs

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

SSH = """#!/bin/sh
for word; do host=$command; command=$word; done
echo "$@" >> {root}/arguments
[ -d {root}/${{host%.*}} ] || {{ echo "ssh: Could not resolve hostname $host" >&2; exit 255; }}
cd {root}/${{host%.*}}
echo Welcome
exec env -i HOME="$PWD" PATH={root}/bin:/usr/bin:/bin SHELL=/bin/bash sh -c "$command"
"""
PROFILE = 'export GRID_HOME=~/data GRID_SANDBOX=off PATH="{root}/bin:$PATH"\n'


def peer_of(folder: Path) -> psutil.Process:
    return psutil.Process(int((folder / "data/lock").read_text()))


def test_host_is_added_left_alone_upgraded_and_kept_running(grid: Grid, tmp_path: Path) -> None:
    host, programs = tmp_path / "ws1", tmp_path / "bin"
    host.mkdir()
    programs.mkdir()
    (host / ".profile").write_text(PROFILE.format(root=tmp_path))
    for name, text in (("ssh", SSH.format(root=tmp_path)), ("systemctl", "#!/bin/sh\nexit 1\n")):
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    desk, stranger = grid.found(), grid.found()
    releases = host / ".local/share/peergrid/releases"

    def add(*words: str, through=desk) -> tuple[int, list]:
        options = "--json", "--listen", "127.0.0.1:0"
        done = through("add", *options, *words, PATH=f"{programs}:{os.environ['PATH']}")
        return done.status, [json.loads(line) for line in done.out.splitlines()]

    def there(command: str) -> str:
        words = [programs / "ssh", "ws1", f"bash -lc '{command}'"]
        return subprocess.check_output(words, text=True)

    try:
        # Only this command names the Python, which the host remembers.
        options = "--slots", "1", "--tag", "new", "--python", sys.executable
        status, (off, added, again) = add("off", "ws1", "ws1.lab", *options)
        assert (status, off["problem"]["code"]) == (1, "ssh")
        assert (added["outcome"], again["outcome"]) == ("added", "skipped"), added
        assert ["systemd" in note for note in added["notes"]] == [True, False]
        assert "sandbox" in added["notes"][1]
        own, row = desk.status()["peers"]
        assert (row["id"], row["owner"]) == (added["peer"], own["owner"])
        runs(desk.job("import grid\nprint(grid.submit(abs, -3).result())", "--tag", "new"), "3\n")
        assert added["peer"] in there("grid status --json")
        first = peer_of(host)
        seen = [*first.cmdline(), *first.environ().values(), (tmp_path / "arguments").read_text()]
        assert "grid1" not in "".join(seen) + (host / "data/peer.log").read_text()

        assert add("ws1", "--slots", "1", "--tag", "new")[1][0]["outcome"] == "current"
        assert add("ws1", "--slots", "2")[1][0]["outcome"] == "changed"
        assert add("ws1", through=stranger)[1][0]["problem"]["code"] == "other-grid"
        assert peer_of(host) == first

        # The host's release is made to look like an incompatible one, and the new one can't start.
        there("grid leave")
        (new,) = releases.iterdir()
        old = new.rename(releases / "earlier")
        (link,) = releases.with_name("machines").iterdir()
        link.unlink()
        link.symlink_to(old)
        with next(old.glob("lib/*/site-packages/grid/__init__.py")).open("a") as file:
            file.write('__version__ = "0.13.0"\n')
        there(f"KEPT=yes {old}/bin/python -m cli join -d")
        subprocess.run(["cp", "-a", old, new], check=True)
        next(new.glob("lib/*/site-packages/grid/peer/peer.py")).write_text("raise SystemExit(9)")
        status, (failed,) = add("ws1")
        assert (status, failed["problem"]["code"]) == (1, "peer-failed")
        assert peer_of(host).cmdline()[0] == f"{old}/bin/python"

        subprocess.run(["rm", "-r", new], check=True)
        assert add("ws1")[1][0] == added | {"outcome": "upgraded", "notes": added["notes"][1:]}
        assert peer_of(host).cmdline()[0] == f"{new}/bin/python"
        assert peer_of(host).environ()["KEPT"] == "yes"
        assert list(releases.iterdir()) == [new]

        # A newer release stays, even if its peer is stopped.
        there("grid leave")
        (new / "bin/grid").write_text("#!/bin/sh\necho grid 99.0.0\n")
        assert add("ws1")[1][0]["problem"]["code"] == "newer"
    finally:
        with contextlib.suppress(OSError, ValueError, psutil.Error):
            peer_of(host).kill()
