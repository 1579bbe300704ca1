"""Points to `--in-place` when a job has failed on a path that the option would have provided.

A job normally works on a copy of the user's folder, so an absolute path such as
/home/ada/project/data.csv may not exist for it. With `--in-place`, it works in the folder itself.
The hint appears if a line of the job's stderr has both the words of a file error and the path of
the submission's folder, or of a folder that this machine shares.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from cli.options import saved_options
from cli.submitting import folders
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import Client, ControlError
from grid.peer.home import Home

SEARCHED_BYTES_MAX: Final = 1 << 20
"""Only this much of the job's stderr is searched."""
HINT: Final = (
    "the job's errors name {}, but the job worked on a copy of its folder. To let it work in the "
    "folder itself, on the machines that share it, submit it with --in-place"
)
FILE_ERROR: Final = r"(?i)no such|not ?found|not exist|read-only|can'?n?o?t|unable|fail|hides"
"""Matches the words with which programs report a path that they can't use."""


def hint(client: Client, description: Description) -> str:
    """Return the advice for a failed job whose stderr names its own or a shared folder, or ""."""
    if description.state != "failed" or description.in_place:
        return ""
    home = Home.open()
    if not (folder := folders.of_job(home, description.id)):
        return ""
    shares = saved_options(home).shares or ()
    shared_folders = [share.removesuffix(":rw") for share in shares]
    folders_regex = "|".join(re.escape(path) for path in (folder, *shared_folders) if path != "/")
    path = re.compile(rf"(?<![\w./-])(?:{folders_regex})(?![\w.-])")
    for line in _stderr(client, description.id).splitlines():
        if folders_regex and (mention := path.search(line)) and re.search(FILE_ERROR, line):
            return HINT.format(mention[0])
    return ""


def _stderr(client: Client, job: str) -> str:
    data = bytearray()
    for body in stderr_of(client, job):
        if len(data) < SEARCHED_BYTES_MAX:
            data += body
    return os.fsdecode(bytes(data))


def stderr_of(client: Client, job: str) -> Iterator[bytes]:
    """Yield the pieces of an ended job's stderr, as far as any machine has them."""
    with suppress(ControlError):
        for event, _, body in client.stream("follow", job=job, from_stdout=-1, prints=False):
            if event == "stderr":
                yield body
