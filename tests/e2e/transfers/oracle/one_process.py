"""Runs a scenario in this process, with the product's code for both ends of every transfer.

Only the peer and the job's folder are simulated. As on a real grid, a job's output consists of the
files that are new or were touched since the submission, and a snapshot is a copy of the whole
folder, with the shell's receipts.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import shutil
import socket
import stat
import tempfile
import threading
import time
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from blake3 import blake3
from msgspec.structs import replace

from cli import download, download_now
from cli.commands.shell import uploads
from cli.commands.shell.mirror import Mirror
from cli.errors import Failure
from cli.history import History, Originals, Record
from grid.ipc import terminal
from grid.ipc.answers.jobs import Description
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.patterns import unfinished_folder
from grid.packing import tarball, versions
from grid.protocol import listing
from grid.protocol.job import BlobRef, Origin, OutputFile
from grid.protocol.traits import Trait
from grid.worker.child.shell.transfers import Uploads
from tests.e2e.transfers.oracle import cuts, program, referee
from tests.e2e.transfers.oracle.draws import SHELL, Cut, Scenario
from tests.e2e.transfers.oracle.referee import Change, Files, Outcome

WORK = "work"
RECEIPTS = "receipts"
"""These two are the entries of an attempt's folder."""


def check(scenario: Scenario) -> Outcome:
    """Run a scenario, and judge it."""
    with driving() as driver:
        outcome = referee.check(scenario, driver)
    if outcome.broken_rule or not scenario.ends_as_uncut:
        return outcome
    uncut = check(scenario.uncut())
    if uncut.files == outcome.files:
        return outcome
    if uncut.broken_rule:
        return uncut
    changes = {
        who: files.items() ^ uncut.files[who].items() for who, files in outcome.files.items()
    }
    return Outcome(scenario.seed, "a cut changed the result", [*outcome.trace, f"{changes}"])


@contextlib.contextmanager
def driving() -> Iterator[OneProcess]:
    """Yield a driver, whose `home` is the working folder meanwhile."""
    with tempfile.TemporaryDirectory(prefix="oracle-") as path:
        driver = OneProcess(Path(path).resolve())
        with (
            contextlib.chdir(driver.home),
            contextlib.redirect_stderr(io.TextIOWrapper(io.BytesIO())),
            mock.patch.dict(os.environ, XDG_CACHE_HOME=f"{path}/cache"),
            mock.patch.object(
                uploads.Client, "open", return_value=contextlib.nullcontext(driver.peer)
            ),
        ):
            try:
                yield driver
            finally:
                driver.detach(SHELL)


@dataclass
class _Attempt:
    """A job, or one of its retries."""

    description: Description
    folder: Path
    submitted: Files
    touched: dict[str, bool] = field(default_factory=dict)
    """The names that have changed since the submission, with True if only by appends."""

    _uploads: Uploads | None = None

    def copy(self, folder: Path) -> _Attempt:
        shutil.copytree(self.folder, folder)
        return _Attempt(self.description, folder, self.submitted, dict(self.touched))

    def uploads(self) -> Uploads:
        """Return the receiver, which all connections to the shell share."""
        self._uploads = self._uploads or Uploads(self.description.id, str(self.folder / RECEIPTS))
        return self._uploads


class _Reply(list[tuple[str, dict[str, Any], bytes]]):
    """The events of a stream, and its result."""

    result: object = None


class _Peer:
    """Stands for the `Client` of the user's peer."""

    home = ""

    def __init__(self) -> None:
        self.attempts: dict[str, _Attempt] = {}
        self._blobs: dict[str, bytes] = {}

    def ask(self, _answer: type, _method: str, job: str) -> Description:
        return self.attempts[job].description

    def call(self, method: str, job: str) -> None:
        assert method == "downloaded", (method, job)

    def stream(self, method: str, job: str, **where: Any) -> _Reply:
        attempt = self.attempts[job]
        if method == "result_file":
            body = self._blobs[where["blob"]][where["start"] :][: where["size"]]
            return _Reply([("data", {}, body)])
        if method == "snapshots":
            return _Reply([("snapshot", {}, listing.pack_page(self.output(job, is_final=False)))])
        assert method == "removals", method
        names = attempt.submitted.keys() - program.read_files(attempt.folder / WORK).keys()
        reply = _Reply([("removed", {}, listing.pack_removed(sorted(names)))])
        reply.result = json.loads((attempt.folder / RECEIPTS).read_text())
        return reply

    def output(self, job: str, *, is_final: bool) -> list[OutputFile]:
        """Return a job's output, in one pack. Only the final one has the marks for appends."""
        attempt = self.attempts[job]
        texts = {
            name: text
            for name, text in program.read_files(attempt.folder / WORK).items()
            if name in attempt.touched or text != attempt.submitted.get(name)
        }
        pack = "".join(texts.values()).encode()
        blob = BlobRef(blake3(pack).digest(), len(pack))
        self._blobs[blob.id.hex()] = pack
        # The files of a stopped command don't take their places.
        is_stopped = attempt.description.state in ("cancelled", "failed")
        prefix = unfinished_folder(job) if is_stopped else ""
        files, start = [], 0
        for name, text in texts.items():
            mode = stat.S_IFREG | 0o666
            if is_final and attempt.touched.get(name):
                mode |= (
                    Origin.APPENDED_TO_SENT.value
                    if name in attempt.submitted
                    else Origin.BEGUN_BY_APPENDING.value
                )
            time_ns = (attempt.folder / WORK / name).stat().st_mtime_ns
            files.append(
                OutputFile(os.path.join(prefix, name), blob, mode, start, len(text), time_ns)
            )
            start += len(text)
        return files


class _ShellsChannel(Channel):
    """Makes the paths of uploads absolute, because the working folder here is the user's."""

    def __init__(self, sock: socket.socket, folder: Path) -> None:
        super().__init__(sock, terminal.to_server_decoder)
        self._folder = os.fsencode(folder)

    def receive(self) -> tuple[Any, bytearray]:
        message, body = super().receive()
        if isinstance(message, terminal.Remove):
            folders = [os.path.join(self._folder, each) for each in message.folders]
            message = replace(message, folders=folders)
        if isinstance(message, terminal.File | terminal.Inspect):
            message = replace(message, path=os.path.join(self._folder, message.path))
        return message, body


class OneProcess:
    """A `referee.Driver`."""

    def __init__(self, root: Path) -> None:
        self.peer: Any = _Peer()
        self.home = root / "project"
        self.home.mkdir()
        self._root = root
        self.peers_home = root / "peer"
        self.peers_home.mkdir()
        (self.peers_home / "machine.json").touch()
        self._latest: dict[str, _Attempt] = {}
        self._snapshots: dict[str, _Attempt] = {}
        self._folders = 0
        self._visit = contextlib.ExitStack()

    def submit(self, job: str, names: list[str]) -> None:
        folder = self._new_folder()
        (folder / WORK).mkdir(parents=True)
        (folder / RECEIPTS).write_text("{}")
        taken_s = time.time()
        sent = tarball.write(self._root / "tarball", [], {name: self.home / name for name in names})
        shutil.unpack_archive(self._root / "tarball", folder / WORK, "tar", filter="data")
        others = program.read_files(self.home).keys() - names
        unsent = versions.stamps(str(self.home / name) for name in others)
        description = Description(needs=[Trait.SHELLS] if job == SHELL else [])
        self._start(job, _Attempt(description, folder, program.read_files(folder / WORK)))
        originals = Originals(str(self.home), sent, unsent, taken_s)
        Record(self.peers_home).add_submission(self._id(job), originals)

    def folder_of(self, job: str) -> Path:
        return self._latest[job].folder

    def files(self, job: str) -> Files:
        return program.read_files(self._latest[job].folder / WORK)

    def change(self, job: str, change: Change) -> None:
        attempt, before = self._latest[job], self.files(job)
        program.change(attempt.folder / WORK, *change)
        for name, _ in before.items() ^ self.files(job).items():
            attempt.touched[name] = change[0] == "append" and attempt.touched.get(name, True)

    def send(self, job: str, name: str) -> None:
        attempt = self._latest[job]
        attempt.touched[name] = False
        with _connection(attempt) as channel:
            home = SimpleNamespace(path=self.peers_home)
            visit: Any = SimpleNamespace(
                home=home, job=self._id(job), enter=lambda: (channel, "ws")
            )
            uploads.send(visit, [name])

    def attach(self, job: str) -> None:
        history = History.of(self.peers_home, self.peer, self._id(job))
        channel = self._visit.enter_context(_connection(self._latest[job]))
        self._uploader = uploads.Uploader(channel, history, lambda _: None)
        self._uploader.inspect("")
        self._mirror = Mirror(history, lambda _: None)
        self._update(job, [""])

    def follow(self, job: str, names: list[str]) -> None:
        self._update(job, [str(self.home / name) for name in names])

    def detach(self, job: str) -> None:
        self._visit.close()

    def _update(self, job: str, changed: list[str]) -> None:
        with self._noting_uploads(job):
            self._mirror.update(self._uploader, changed)

    @contextlib.contextmanager
    def _noting_uploads(self, job: str) -> Iterator[None]:
        attempt = self._latest[job]

        def inodes() -> dict[str, int]:
            return {name: (attempt.folder / WORK / name).stat().st_ino for name in self.files(job)}

        before = inodes()
        yield
        attempt.touched |= {name: False for name, _ in inodes().items() - before.items()}

    def peek(self, job: str) -> None:
        history = History.of(self.peers_home, self.peer, self._id(job))
        download_now.fetch_now(self.peer, self._id(job), Path(), history)

    def download(self, job: str) -> bool:
        files = [*map(listing.entry_of, self.peer.output(self._id(job), is_final=True))]
        history = download.history_of(self.peers_home, self.peer, self._id(job))
        try:
            download.fetch(self.peer, self._id(job), files, Path(), history=history)
        except Failure:
            return False
        return True

    def cut(self, cut: Cut, job: str, transfer: str, *arguments: Any) -> None:
        """Make the transfer in a child process. The shell's end of it stays in this one."""
        attempt = self._latest[job]
        with self._noting_uploads(job), _connection(attempt) as channel:
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                child = os.fork()  # The shell's threads are waiting for their sockets.
            if not child:
                try:
                    connected = contextlib.nullcontext(channel)
                    mock.patch(f"{__name__}._connection", return_value=connected).start()
                    cuts.arm(cut.way, cut.position)
                    getattr(self, transfer)(job, *arguments)
                finally:
                    os._exit(0)
            os.waitpid(child, 0)
            if transfer in ("attach", "follow", "send"):
                self.detach(job)

    def exit(self, job: str, status: int) -> None:
        self._end(job, "finished")
        self._latest[job].description.exit_code = status

    def cancel(self, job: str) -> None:
        self._end(job, "cancelled")

    def snapshot(self, job: str) -> None:
        self._snapshots[job] = self._latest[job].copy(self._new_folder())

    def lose(self, job: str) -> None:
        attempt, snapshot = self._latest[job], self._snapshots[job]
        attempt.folder, attempt.touched = snapshot.folder, snapshot.touched
        attempt.description.state = "failed"

    def retry(self, job: str) -> None:
        attempt = self._snapshots[job].copy(self._new_folder())
        attempt.description = replace(attempt.description, reuses=self._id(job))
        self._start(job, attempt)

    def _start(self, job: str, attempt: _Attempt) -> None:
        description = attempt.description
        description.id = blake3(attempt.folder.name.encode()).hexdigest()
        description.state, description.submitted_s = "running", time.time()
        description.exit_code = None
        self._latest[job] = self.peer.attempts[description.id] = attempt
        self.snapshot(job)

    def _end(self, job: str, state: str) -> None:
        if job == SHELL:
            self._latest[job].uploads().count_transfer(terminal.FINAL_RECEIPT)
        self._latest[job].description.state = state
        self.snapshot(job)

    def _id(self, job: str) -> str:
        return self._latest[job].description.id

    def _new_folder(self) -> Path:
        self._folders += 1
        return self._root / f"folder-{self._folders}"


@contextlib.contextmanager
def _connection(attempt: _Attempt) -> Iterator[Channel]:
    """Yield a channel to a thread that receives uploads for this shell."""
    near, far = socket.socketpair()

    def serve() -> None:
        channel = _ShellsChannel(far, attempt.folder / WORK)
        with far, contextlib.suppress(ChannelClosed):
            attempt.uploads().receive(channel, channel.receive()[0])

    server = threading.Thread(target=serve)
    server.start()
    try:
        yield Channel(near, terminal.from_server_decoder)
    finally:
        near.close()
        server.join()
