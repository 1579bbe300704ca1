"""The limits that the manual states are those of the code."""

from __future__ import annotations

import pytest

from cli.adding import rollout
from cli.submitting import answers, missed
from cli.ui import readers
from dht.core import invite
from grid.api import ref_cache
from grid.api.commands import records
from grid.api.folders import large_files, leftovers
from grid.api.session import attempts
from grid.ipc import patterns
from grid.ipc.attempts import COMMAND, SCRIPT, Cause
from grid.packing import auto_files, tarball, unsent
from grid.packing.models import attach
from grid.peer.archive import retention
from grid.peer.commands import notifications
from grid.protocol import limits
from grid.protocol.reports import lane_recorder
from grid.scheduler.actors import service
from grid.storage.blobs import blob
from grid.worker.child import results
from tests.docs import markdown

KIB, MIB, GIB, TIB = (1 << bits for bits in (10, 20, 30, 40))
MINUTE_S, DAY_S = 60, 86_400

STATEMENTS = [
    ("start/packages", "automatically, up to {} MiB", tarball.BYTES_MAX / MIB),
    ("start/packages", "MiB and {} files", auto_files.FILES_MAX),
    ("use/actors", "can have {} actors", service.ACTORS_MAX),
    ("use/commands", "may print {} GiB", limits.LOG_BYTES_MAX / GIB),
    ("use/commands", "SIGKILL {} seconds later", limits.STOP_S),
    ("use/failures", "took under {} ms", ref_cache.SHORT_TASK_S * 1000),
    ("use/failures", "After {} runs", COMMAND[Cause.KILLED]),
    ("use/failures", "After {} kills", SCRIPT[Cause.KILLED]),
    ("use/files", "up to {} MiB and", tarball.BYTES_MAX / MIB),
    ("use/files", "MiB and {} files", auto_files.FILES_MAX),
    ("use/files", "Up to {} files and folders get", unsent.PLACEHOLDERS_MAX),
    ("use/files", "may leave {} files", limits.OUTPUT_FILES_MAX),
    ("use/filesystem", "as large as {} TiB", blob.BLOB_BYTES_MAX / TIB),
    ("use/in-place", "printed over {} MiB", records.OUTPUT_BYTES_MAX / MIB),
    ("use/jobs", "killed after {} minutes", notifications.COMMAND_S_MAX / MINUTE_S),
    ("use/jobs", "up to {} ended jobs", retention.KEPT_JOBS_MAX),
    ("use/long-tasks", "Up to {} loops", attempts.LOOPS_MAX),
    ("use/packages", "that you need, up to {}.", attach.FILES_MAX),
    ("use/project", "has at most {} MiB", missed.REST_BYTES_MAX / MIB),
    ("use/project", "gained {} MiB", answers.SLACK_BYTES / MIB),
    ("use/project", "MiB or {} files besides", answers.SLACK_FILES),
    ("use/slurm", "get SIGTERM, and SIGKILL {} seconds later", limits.STOP_S),
    ("use/watching", "its {} slowest tasks", lane_recorder.SLOWEST_MAX),
    ("use/watching", "its first {} failures", lane_recorder.FAILURES_MAX),
    ("use/watching", "the last {} KiB", readers.TAIL_BYTES / KIB),
    ("operate/adding", "take over {} minutes", rollout.SAFE_S / MINUTE_S),
    ("operate/members", "to {} uses", invite.USES_MAX),
    ("operate/members", "uses and {} days", invite.INVITE_LIFETIME_S_MAX / DAY_S),
    ("reference/details", "Inputs of up to {} MiB", patterns.SMALL_INPUTS_BYTES_MAX / MIB),
    ("reference/details", "Beyond {} MiB of inputs", large_files.COPY_BYTES_MAX / MIB),
    ("reference/details", "A file of {} MiB or more", results.FILE_BYTES_MIN / MIB),
    ("reference/details", "to {} GiB in all", leftovers.BYTES_MAX / GIB),
]
"""Each row has a page below docs/, words on that page, and the number that stands for `{}`."""


@pytest.mark.parametrize(("page", "words", "number"), STATEMENTS)
def test_page_states_the_limit_of_the_code(page, words, number):
    text = " ".join(markdown.read(markdown.ROOT / f"docs/{page}.md").split())
    assert words.format(f"{number:,.10g}") in text
