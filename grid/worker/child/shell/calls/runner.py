"""The task of a shell job that runs one bundle of a shell's process, in an inner worker.

To the inner worker, this module is the peer. It answers the requests for blobs, and collects the
reports. Any other message, such as a nested call or one to an actor, needs the shell.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Hashable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from grid.api.errors import GridError
from grid.api.session.current import current
from grid.api.settings import withheld
from grid.ipc import frames, terminal, wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.masking import forms_of
from grid.platform.memory import anonymous_file
from grid.worker.child.shell.calls import inner
from grid.worker.child.shell.calls.mirror import Mirror
from grid.worker.child.shell.calls.orders import Bundle, Listing, Outcome, Process, Scan, StaysError

LOOKUPS_MAX: Final = 1_000
"""The most paths outside the mirror that the shell checks for each bundle."""

_inner: _InnerWorker | None = None
"""This worker's inner worker, which lasts until another one is needed."""


@dataclass
class BundleRunner:
    """The function of the nested calls for one stage. The job lists it under `name`."""

    name: str
    process: Process
    scan: Scan
    function: bytes

    def __post_init__(self) -> None:
        self.__qualname__ = self.name

    def __call__(self, bundle: Bundle) -> Outcome:
        """Run the bundle. Raises GridError or OSError if this machine can't."""
        global _inner
        key = self.process.key, self.scan.modules, self.scan.packages
        worker, _inner = _inner, None
        if worker is not None and worker.key != key:
            worker.close()
        elif worker is not None:
            # Earlier tasks may have left the process unfit for this function.
            with contextlib.suppress(_EndedError):
                return self._run_in(worker, bundle)
        return self._run_in(_InnerWorker(key, self.process, self.scan), bundle)

    def _run_in(self, worker: _InnerWorker, bundle: Bundle) -> Outcome:
        """Run the bundle, and keep the worker if that has come to its end."""
        global _inner
        try:
            outcome = worker.run(self.function, self.scan.listing, bundle)
            _inner = None if outcome.missing_blob else worker
        except StaysError as error:
            outcome = Outcome(stays_because=str(error))
        finally:
            if _inner is None:
                worker.close()
        return outcome


class _EndedError(GridError):
    """The inner worker has exited, or wants to."""


class _InnerWorker:
    def __init__(self, key: Hashable, process: Process, scan: Scan) -> None:
        self.key = key
        own_setup = current().setup
        mirror = self._mirror = Mirror(own_setup.spool, process, scan)
        self._function = b""
        self._function_number = 0
        self._lookups: list[str] = []
        """All paths that this process has sought. A module may keep what its import has found."""
        self._host = process.host
        self._stderr = (mirror.top / "stderr").open("a+b")
        self._stderr_bytes = 0
        sealed = (own_setup.env[name] for name in own_setup.sealed)
        self._secrets = [os.fsencode(text) for text in forms_of(sealed)]
        env = self._environment(process)
        blobs_folder = own_setup.loans_folder or os.path.join(own_setup.home, "blobs")
        ours, theirs = socket.socketpair()
        progress_fd = anonymous_file("progress", wire.PROGRESS.size + wire.RECALL.size)
        os.pwrite(progress_fd, wire.PROGRESS.pack(-1, 0, -1, -1), 0)
        start = {
            "socket": theirs.fileno(),
            "progress": progress_fd,
            "path": [mirror.translated(e) for e in process.path if mirror.translated(e) != e],
            "markers": [os.fsdecode(name) for name in process.variables if withheld.MARK in name],
            "top": str(mirror.top),
            "home": str(mirror.home),
            "temporary": str(mirror.temporary),
            "shared": [str(mirror.cache), own_setup.spool, blobs_folder],
        }
        with theirs, open(progress_fd, "rb"):
            # It starts as this worker's fork server did, and so has the job's packages.
            self._child = subprocess.Popen(
                [sys.executable, *sys.orig_argv[1:], f"calls={json.dumps(start)}"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=self._stderr,
                pass_fds=[theirs.fileno(), progress_fd],
                env=env | {"PYTHONPATH": ""},
            )
        self._channel = Channel(ours, wire.from_child_decoder)
        setup = replace(
            process.setup,
            peer=own_setup.peer,
            name=own_setup.name,
            script=mirror.translated(process.setup.script),
            workdir=mirror.translated(process.setup.workdir),
            spool=own_setup.spool,
            scratch=str(mirror.top),
            env=env,
            pinned=own_setup.pinned,
        )
        self._channel.send(setup)

    def _environment(self, process: Process) -> dict[str, str]:
        mirror = self._mirror
        env = {"PYTHONHASHSEED": "0", **os.environ}
        for name, text in process.variables.items():
            if text is None:
                env.pop(os.fsdecode(name), None)
            elif withheld.MARK not in name:
                env[os.fsdecode(name)] = mirror.translated(os.fsdecode(text))
        return env | {
            "HOME": str(mirror.home),
            "TMPDIR": str(mirror.temporary),
            "PYTHONPATH": os.pathsep.join(filter(None, [env.get("PYTHONPATH"), str(mirror.site)])),
            terminal.FOLDER: mirror.translated(process.start_folder),
        }

    def run(self, function: bytes, listing: Listing, bundle: Bundle) -> Outcome:
        """Return the outcome of a bundle. Raises StaysError."""
        self._mirror.update(listing)
        if is_new := function != self._function:
            self._function = function
            self._function_number += 1
        run = replace(bundle.run, bundle=1, fn=self._function_number)
        outcome = Outcome(lookups=self._lookups)
        try:
            if is_new:
                self._channel.send(wire.Forget(self._function_number - 1))
                self._channel.send(wire.Function(self._function_number), function)
            self._channel.send(run, bundle.arguments)
            has_ended = False
            while not has_ended:
                message, body = self._channel.receive()
                has_ended = self._take(message, bytes(body), bundle, outcome)
        except ChannelClosed:
            self._mirror.check()
            raise _EndedError("the task's process has ended") from None
        if outcome.missing_blob:
            return Outcome(missing_blob=outcome.missing_blob)
        self._mirror.check()
        self._stderr.seek(self._stderr_bytes)
        if text := self._stderr.read():
            self._stderr_bytes += len(text)
            outcome.reports.insert(0, (wire.Print(run.stage, run.lo, 2), text))
        # A traceback is in the message itself, and a printed secret may span several bodies.
        messages = (frames.encode(message, 0) for message, _ in outcome.reports)
        self._check_secrets(b"".join([*messages, *(body for _, body in outcome.reports)]))
        return outcome

    def _check_secrets(self, data: bytes) -> None:
        """Raise StaysError if data has a secret of the job, which its leader would get to see."""
        if any(secret in data for secret in self._secrets):
            raise StaysError("return or print a secret")

    def _value_of(self, message: wire.Done | wire.Put, body: bytes) -> bytes:
        """Return a result or a blob. Raises StaysError if it has a path that exists only here."""
        if message.path:
            body = Path(message.path).read_bytes()
            os.unlink(message.path)
        if os.fsencode(self._mirror.top) in body:
            raise StaysError("return a path in the shell")
        return body

    def _take(self, message: wire.Message, body: bytes, bundle: Bundle, outcome: Outcome) -> bool:
        """Act on a message from the inner worker, and return True if the bundle has ended."""
        match message:
            case wire.Done():
                outcome.reports.append((message, self._value_of(message, body)))
                return message.final
            case wire.Failed():
                outcome.reports.append((message, body))
                return message.final
            case wire.Print(fd=inner.WRITE_FD):
                raise StaysError(f"write {os.fsdecode(body)}")
            case wire.Print(fd=inner.LOOKUP_FD):
                self._lookups.append(os.fsdecode(body))
                if len(self._lookups) > LOOKUPS_MAX:
                    raise StaysError("use many files outside the job's folder")
            case wire.Print():
                outcome.reports.append((message, body))
            case wire.Put():
                data = self._value_of(message, body)
                self._check_secrets(data)
                name = current().requests.put([data], len(data))
                outcome.blobs[name] = wire.Fetch(0, name, len(data), (current().setup.peer,))
                self._channel.send(wire.Reply(message.id, text=name))
            case wire.Fetch(ref=name) if not (message.holders or name in outcome.blobs):
                if name not in bundle.blobs:
                    outcome.missing_blob = name
                    return True
                self._forward(replace(message, holders=(self._host,)), body)
            case wire.Fetch() | wire.Files() | wire.CountSlots():
                self._forward(message, body)
            case wire.Outdated() | wire.Tainted():
                raise _EndedError("the task needs a new process")
            case wire.Ready() | wire.Slow():
                pass
            case _:
                raise StaysError("make calls or save checkpoints")
        return False

    def _forward(self, request: wire.Fetch | wire.Files | wire.CountSlots, body: bytes) -> None:
        reply = current().requests.ask(lambda number: replace(request, id=number), body)
        self._channel.send(replace(reply, id=request.id))

    def close(self) -> None:
        """End the process, and remove its files."""
        self._child.kill()
        self._child.wait()
        self._channel.close()
        self._stderr.close()
        self._mirror.close()
