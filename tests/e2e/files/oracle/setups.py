"""Defines eight kinds of machine, and starts a grid of two real peers for one of them."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from grid.worker.sandbox.probe import probe
from tests import clocks
from tests.e2e.files.oracle.programs import Style
from tests.e2e.grids import Grid, Peer
from tests.program import ROOT, until

NEAR, FAR = "near", "far"
"""The names and tags of the peer that submits the jobs and of the other peer."""


@dataclass(frozen=True)
class Setup:
    """A kind of machine, and what the product can do on it."""

    name: str
    fetches_on_demand: bool
    """False if the machine fetches files first, and its workers share the large ones."""
    has_filter: bool
    """True if a seccomp filter shows the product how a child program opens files for writing."""
    has_sandbox: bool = True
    has_inotify: bool = True
    variables: dict[str, str] = field(default_factory=dict)
    restriction: str = ""
    """The argument for `restrict.py`, if the peers run below it."""
    inotify_limit: tuple[str, int] | None = None
    """A limit that each peer gets in a user namespace, in which it runs as an ordinary user."""
    programs_per_job: int = 40
    """Without inotify, a worker lists its folder after each task, so smaller jobs are cheaper."""
    identity_programs_per_job: int = 20
    """The limit for programs that test a file's identity. The first task that needs a plain copy
    ends the overlays of its job, so only a program with a job of its own surely meets one.
    """
    has_links: bool = False
    """True if symbolic links lead to the peers' homes, the user's home, the projects, the cache and
    `TMPDIR`.
    """

    @property
    def wrapper(self) -> list[str]:
        """The prefix of the peers' command lines."""
        if self.inotify_limit:
            name, count = self.inotify_limit
            limit = f'echo {count} > /proc/sys/user/max_inotify_{name} && exec "$@"'
            as_user = "unshare", "--map-user=1000", "--map-group=1000"
            return ["unshare", "--map-root-user", "sh", "-c", limit, "_", *as_user]
        script = str(Path(__file__).with_name("restrict.py"))
        return [sys.executable, "-I", script, self.restriction] if self.restriction else []

    def rules_for(self, style: Style) -> Setup:
        """Return the set-up by whose rules the programs of a style are generated and judged.

        After a signal has interrupted a paused call, the grid may run the job's tasks without
        pauses. A job with signals can therefore rely only on what a machine without a filter does.
        """
        if style.has_signals:
            return replace(self, has_filter=False, fetches_on_demand=False)
        return self

    def why_unavailable(self) -> str:
        """Return the reason why this machine can't provide the set-up, or "" if it can."""
        if sys.platform != "linux":
            return "the programs need /proc and GNU's tools"
        if self.has_sandbox and probe().why:
            return f"there is no sandbox: {probe().why}"
        done = subprocess.run([*self.wrapper, "true"], capture_output=True, text=True)
        return done.stderr.strip().rpartition("\n")[2] if done.returncode else ""


SETUPS = {
    setup.name: setup
    for setup in (
        Setup("sandbox", fetches_on_demand=True, has_filter=True, identity_programs_per_job=1),
        Setup(
            "no-sandbox",
            fetches_on_demand=False,
            has_filter=True,
            has_sandbox=False,
            variables={"GRID_SANDBOX": "off"},
        ),
        Setup("listener", fetches_on_demand=False, has_filter=False, restriction="listener"),
        Setup("no-xattrs", fetches_on_demand=True, has_filter=True, restriction="no-xattrs"),
        Setup(
            "no-instances",
            fetches_on_demand=True,
            has_filter=True,
            has_inotify=False,
            inotify_limit=("instances", 0),
        ),
        Setup(
            "few-watches",
            fetches_on_demand=True,
            has_filter=True,
            has_inotify=False,
            inotify_limit=("watches", 12),
        ),
        Setup("links", fetches_on_demand=True, has_filter=True, has_links=True),
        Setup(
            "fallbacks",
            fetches_on_demand=False,
            has_filter=False,
            has_sandbox=False,
            has_inotify=False,
            variables={"GRID_FORCE_FALLBACKS": "1"},
            programs_per_job=20,
        ),
    )
}


class _Peer(Peer):
    """A peer whose commands all have some more environment variables."""

    def __init__(self, grid: Grid, home: Path, variables: dict[str, str]) -> None:
        super().__init__(grid, home)
        self._variables = variables

    def environment(self, **more: str) -> dict[str, str]:
        # A shell's `PWD` keeps the links by which the folder was entered.
        return super().environment(**self._variables, PWD=str(self.folder), **more)


def link_to_new_folder(path: Path) -> Path:
    """Make `path` a symbolic link to a new folder at another depth, and return `path`."""
    (target := path.parent / "export" / path.name).mkdir(parents=True)
    path.symlink_to(target)
    return path


@contextlib.contextmanager
def started(setup: Setup, product: Path, folder: Path, slots: int = 2) -> Iterator[Peer]:
    """Start two peers from the copy `product` with homes in `folder`, and yield the near one.

    The far peer has `slots` slots, and the near one has one.
    """
    variables = {**setup.variables, "PYTHONPATH": os.pathsep.join(map(str, (product, ROOT)))}
    # The tests' usual share would show their folders, and pause every open beside unsent files.
    variables["GRID_SHARE"] = ""
    folder.mkdir()
    if setup.has_links:
        folder = link_to_new_folder(folder / "disk")
        for name in "HOME", "XDG_CACHE_HOME", "TMPDIR":
            variables[name] = str(link_to_new_folder(folder / name.lower()))
        link_to_new_folder(folder / FAR).chmod(0o700)
    with Grid(folder) as grid:
        grid.stopped_clocks = frozenset(clocks.CLOCKS)
        grid.wrapper, grid.options = setup.wrapper, ["--no-discovery"]
        near, far = grid.peers = [_Peer(grid, folder / name, variables) for name in (NEAR, FAR)]
        near.trusts_all = far.trusts_all = not setup.has_sandbox
        near.start("--tag", NEAR, slots=1)
        far.start("--tag", FAR, near.invite, slots=slots)
        until(lambda: len(near.status()["peers"]) == 2, "the peers see each other")
        yield near
