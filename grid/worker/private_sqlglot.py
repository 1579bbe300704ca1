"""Fetches the tested version of sqlglot if peergrid is installed beside another one.

sqlglot is the SQL parser behind `grid.sql`. The user's other packages may require another version
of it than peergrid was tested with, so queries then use a private copy.

The copy is an environment of its own, so it is built like a job's: from this machine's index, with
a checked hash, and by one process at a time. No environment of the user changes.

A job may have no network, so the peer calls `provide` before it starts the job's processes. A
user's own process runs this module as a program instead (see `grid.data.sql.own_sqlglot`). The
program's argument is the cache folder. If it fails, it prints the reason to stdout.
"""

from __future__ import annotations

import logging
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from grid.ipc.sql_parser import LOCK, is_tested
from grid.protocol.traits import Trait
from grid.worker.processes.environment import Environment, EnvironmentFailed, ensure, python_minor
from grid.worker.processes.sandbox_spec import libraries
from grid.worker.processes.tools import CANT_BUILD

if TYPE_CHECKING:
    from grid.protocol.job import JobId, JobSpec
    from grid.worker.workspace import Services


async def provide(found: Environment, job: JobId, spec: JobSpec, services: Services) -> Environment:
    """Return a job's environment, with a private copy of sqlglot if the job may need one.

    Raises EnvironmentFailed if the copy can't be fetched and the job is a query. Any other
    job goes on without it, because it may use DataFusion without `grid.sql`.
    """
    if not found.has_datafusion or is_tested(libraries()["sqlglot"]):
        return found
    from grid.worker.processes.installer import Installer

    installer = Installer(services.sandbox, members=services.members(job, spec))
    try:
        copy = await ensure(
            LOCK, python_minor(), services.environments, services.nursery, installer
        )
    except EnvironmentFailed as error:
        if Trait.TABLES in spec.needs:
            raise
        logging.getLogger(__name__).warning(
            "sqlglot can't be fetched: %s. This matters only if the job uses grid.sql", error
        )
        return found
    return replace(found, sqlglot=copy)


if __name__ == "__main__":
    try:
        trio.run(ensure, LOCK, python_minor(), Path(sys.argv[1]))
    except (EnvironmentFailed, OSError) as failure:
        print(str(failure).removeprefix(CANT_BUILD))
