"""Tells OpenMP and BLAS how many cores a command or a queued script has asked for with `--cpus`.

These libraries otherwise start a thread for each of the machine's cores. The variables are not part
of the job's spec, because their value depends on the machine, and because a script's tasks must not
get them. Each task has a limit of its own (see `grid.api.settings.threads`).
"""

from __future__ import annotations

from collections.abc import Mapping

from grid.ipc.thread_variables import OMP, OTHERS
from grid.platform import capacity
from grid.protocol.job import JobSpec


def added_to(env: Mapping[str, str], spec: JobSpec, slots: int) -> dict[str, str]:
    """Return `env` with the job's limits, on a machine with `slots`. No variable is replaced."""
    if not spec.limits_threads:
        return dict(env)
    # A job that asks for more cores than the machine has takes all of them.
    count = min(spec.options.cpus, max(slots, capacity.cpus()))
    return {**dict.fromkeys((OMP, *OTHERS), str(count)), **env}
