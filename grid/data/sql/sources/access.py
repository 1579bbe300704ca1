"""Checks that a process has what a table needs: a package, the network, or a secret.

A password or key is kept as a named secret (`grid secret NAME`) and never leaves its machine. A
task that connects is sent to a machine that has the secret, and reads it there. The secret
therefore appears in no task argument, result or error message.
"""

from __future__ import annotations

import importlib.util
import os

from grid.api.extension import current, home_folder, is_session, secrets
from grid.data.sql.errors import SqlError
from grid.data.sql.sources import places


def machine_tag(machine: str | None) -> str:
    """Return the tag of the named machine, or else of the peer that submitted the job."""
    return f"machine:{machine}" if machine else f"peer:{current().setup.origin[:16]}"


def check_machine(machine: str | None, table: str) -> None:
    """Raise SqlError if this process is not on `machine`, whose `localhost` has `table`."""
    # On a grid, `machine_tag` has brought the task to that machine, and a sandbox would hide the
    # home that has its name. A script without a grid runs its tasks wherever it was started.
    if machine and not current().setup.home and machine not in secrets.machine_names(home_folder()):
        raise SqlError(
            f"{table} is on the machine {machine}. Run this with grid submit or grid sql"
        )


def check_package(kind: str, table: str) -> None:
    """Raise SqlError if the package that reads this `kind` of place is not installed."""
    module, requirement = places.PACKAGES[kind]
    if importlib.util.find_spec(module) is None:
        setup = current().setup
        # `setup.code` is the folder with a copy of the job's files, which a plain script lacks.
        how = "submit with --with" if setup.code else "pip install"
        # Other machines get only the packages that were installed when `grid.connect` was called.
        if is_session(setup):
            how = "connect again after pip install"
        raise SqlError(f"reading {table} needs a package. Try: {how} '{requirement}'")


def check_network(table: str) -> None:
    """Raise SqlError if this job's sandbox has no network with which to read `table`."""
    sandbox = current().setup.sandbox
    if sandbox and not sandbox.network:
        raise SqlError(
            f"reading {table} needs grid submit --network, or grid.connect(network=True)"
        ) from None


def secret(name: str, table: str) -> str:
    """Return the secret `name`, for reading `table`. Raises SqlError if this process can't."""
    setup = current().setup
    try:
        return (secrets.folder(home_folder(setup.home)) / name).read_text("utf-8")
    except FileNotFoundError:
        # Without a grid, an environment variable can supply the secret. On a grid, the task is
        # sent to a machine that has the secret instead.
        if not setup.home and name in os.environ:
            return os.environ[name]
        check_network(table)
        if setup.sandbox and not secrets.folder(setup.home).exists():
            how = f"On that machine, type: grid trust {setup.origin[:16]}"
            raise SqlError(
                f"{setup.name} shows its secret {name} only to machines that it trusts. {how}"
            ) from None
        raise SqlError(
            f"this machine has no secret {name}. Type: {secrets.how_to_set(name)}"
        ) from None
