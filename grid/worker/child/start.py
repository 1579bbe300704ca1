"""The startup steps shared by a job's workers and its driver (the process that runs the script).

A newly forked process first receives a `wire.Setup` message from the peer. It uses the message to
recreate the conditions under which the user would have run the script directly: the environment
variables, the working directory, `sys.argv` and `sys.path`.

Which steps apply depends on where the process works, which these fields of the message tell:

- In a submitted job, each process has a private copy of the job's files. `setup.code` is the folder
  for that copy, and `setup.base_snapshot` is the folder with the files as they were submitted.
- Under `python job.py`, the process works directly in the user's folders, and `setup.code` is "".
- With `--in-place` (`setup.in_place`), it works in a folder that all machines share, as over NFS.

For example, `grid submit job.py a` starts a driver whose script lies below `setup.code`. After
these steps, it runs in its copy of the user's folder, and `sys.argv` is `["job.py", "a"]`.
"""

from __future__ import annotations

import _locale
import contextlib
import os
import platform
import socket
import sys
import time
import types

import msgspec

from grid.api.channel import requests
from grid.api.folders import (
    folder,
    opens,
    outside_writes,
    placeholders,
    real_paths,
    tmpdir_results,
    unsent_hooks,
    watcher,
)
from grid.api.folders.private import Journal, Private
from grid.api.pickling import exceptions, paths
from grid.api.settings import locales, pinned, process, withheld
from grid.api.settings.import_hook import OWN_BUILTINS
from grid.ipc import masking, umask, wire
from grid.ipc.channel import Channel
from grid.ipc.patterns import PROGRAMS
from grid.platform import open_filter, open_log, proxies, signals
from grid.worker.child import import_path, network_use
from grid.worker.child.program import children


def start_child(sock: socket.socket) -> tuple[Channel, wire.Setup]:
    """Receive and apply the setup, and report to the peer that we are ready."""
    channel = Channel(sock, wire.to_child_decoder)
    setup, _ = channel.receive()
    assert isinstance(setup, wire.Setup), (
        f"the first message must be a Setup, but is a {type(setup).__name__}"
    )
    if setup.in_place:
        # This wrapper flushes writes before it sends a call or a result, and refreshes the NFS
        # caches when it receives one, so that machines see each other's files.
        from grid.worker.child.in_place import InPlaceChannel

        channel = InPlaceChannel(channel, setup)

    _apply_variables(setup)
    _copy_folder(setup)
    setup = _watch_placeholders(setup)
    _enter_script(setup)
    _install_hooks(setup)
    channel.send(wire.Ready(os.getpid(), platform.python_version()))
    return channel, setup


def _apply_variables(setup: wire.Setup) -> None:
    """Apply the job's environment variables, umask, time zone and locale."""
    # The `pinned` variables assign this machine's GPUs. The job can't override them.
    os.environ.clear()
    os.environ.update(setup.env | setup.pinned)
    pinned.hold(setup.pinned, outside_writes.current.warn)
    if setup.base_snapshot and (mask := umask.of_job(setup.env)) is not None:
        os.umask(mask)
        del os.environ[umask.VARIABLE]
    # Pickles travel to other machines and into the job's log. `paths` keeps secrets out of them:
    # the values of the `sealed` variables, and the passwords in the addresses of proxies.
    # A connected process may read a result after its job, and could then restore no secret.
    if setup.kind is not wire.JobKind.SESSION:
        paths.set_secrets([setup.env[name] for name in setup.sealed])
    masking.own_forms[:] = masking.secret_forms(setup.env, setup.sealed)
    if setup.base_snapshot:
        paths.set_proxies(proxies.proxies(setup.env))
    time.tzset()
    if setup.code:
        # This machine may lack the user's locale, which causes a warning. `outside_writes` delivers
        # warnings, so it is begun here in part, and again with the sandbox's folders.
        outside_writes.current.begin(setup, None, None)
        real_paths.begin()
        locales.warn = lambda text: outside_writes.current.warn_about_machine(setup.name, text)
        os.environb.update(locales.usable_variables(os.environb))
    # Under `python job.py`, the locale may be missing, as it is for the script.
    with contextlib.suppress(_locale.Error):  # type: ignore[attr-defined]
        _locale.setlocale(_locale.LC_CTYPE, "")


def _copy_folder(setup: wire.Setup) -> None:
    """Set up the private copy of the job's files."""
    # `opens.watch` installs a seccomp filter, which may pause an `open` while a large file is
    # downloaded. The grid's own modules get an `open` that no signal can interrupt meanwhile.
    # `room_bytes` limits how much input may be copied.
    OWN_BUILTINS["open"] = signals.undisturbed(OWN_BUILTINS["open"])
    placeholders.lay_out(setup)
    room_bytes = opens.watch(setup)
    if setup.base_snapshot:
        if setup.role == "worker":
            # inotify reports the files that a task changes, but only so many workers may use it.
            watcher.claim_instance(os.path.dirname(setup.code), setup.watchers_max)
        folder.begin(setup, room_bytes)
        # These folders differ between machines, so pickles refer to them by tokens.
        paths.set_code(setup.code)
        paths.set_models(setup.models)
    # So does the folder of packages, if the peer has built it, which the argument "site=" shows
    # (see `bootstrap.py`). Any other prefix may be a folder such as /usr. The user's data may
    # mention that, and must not be rewritten.
    is_built = any(argument.startswith("site=") for argument in sys.orig_argv)
    if is_built and (setup.base_snapshot or setup.in_place):
        paths.set_packages(sys.prefix)


def _enter_script(setup: wire.Setup) -> None:
    """Give the script its working folder, `sys.path`, `sys.argv` and an empty `__main__`."""
    if setup.workdir:
        os.makedirs(setup.workdir, exist_ok=True)
        os.chdir(setup.workdir)
    import_path.enter(setup)
    if setup.kind is wire.JobKind.COMMANDS and os.path.exists(f"{setup.code}/{PROGRAMS}"):
        from grid.worker.child import programs

        programs.enter(setup)
    # A relative path makes `sys.argv[0]` look as it would on the user's own machine. With `-m`,
    # Python itself gives the absolute path.
    shows_relative_path = setup.code and not import_path.module
    sys.argv[:] = [
        os.path.relpath(setup.script) if shows_relative_path else setup.script,
        *setup.argv,
    ]
    sys.modules["__main__"] = types.ModuleType("__main__")
    if setup.code:
        exceptions.show_relative_paths(setup.code)
    # Record the process-wide settings, such as warning filters, as the baseline for later changes.
    # Under `python job.py`, a worker first takes over the script's (`inherited`).
    process.PROCESS.begin(setup.inherited)


def _install_hooks(setup: wire.Setup) -> None:
    """Notice reads of unsent files, writes outside the job's folder, and uses of the network."""
    # A sandbox has its own /tmp and home. Files that tasks leave there are returned to the user.
    private_folders = None if setup.sandbox is None else Private(setup, setup.sandbox)
    # The workers of a sandbox share its /tmp and home, and note in a journal which of those files
    # they have sent.
    journal = (
        Journal(private_folders, folder.current.copy.watch)
        if private_folders and folder.current and setup.role == "worker"
        else None
    )
    outside_writes.current.begin(setup, private_folders, journal)
    if setup.base_snapshot and setup.kind in (wire.JobKind.SCRIPT, wire.JobKind.COMMANDS):
        if setup.role != "worker":
            outside_writes.current.tmpdir = tmpdir_results.Receiver(setup)
        else:
            tmpdir_results.sender = tmpdir_results.Sender(setup)
    withheld.fail = outside_writes.current.fail
    unsent_hooks.guard(setup)
    children.guard(setup, open_log.path_for(setup.code))
    for warning in setup.sandbox.warnings if setup.sandbox else ():
        outside_writes.current.warn_about_machine(setup.name, warning)
    # `foreign_ports` has the ports of this machine's own servers. It is given only if the process
    # must warn when the job uses the network. In a batch job, only a guarded program does that.
    if setup.foreign_ports is not None and setup.kind is not wire.JobKind.COMMANDS:
        network_use.watch(setup, setup.foreign_ports)


def _watch_placeholders(setup: wire.Setup) -> wire.Setup:
    """Have this process's placeholders watched or removed, and return a setup that says which."""
    can_be_watched = not setup.is_strict or open_filter.pauses(os.O_RDONLY)
    placeholders.watch(setup, has_log=opens.sees_programs, can_be_watched=can_be_watched)
    if folder.current is not None:
        folder.current.follow_placeholders()
    requests.before_asking = placeholders.check
    return msgspec.structs.replace(setup, has_placeholders=bool(placeholders.root))
