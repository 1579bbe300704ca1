"""Asks the Hugging Face Hub for models, through the program `hub_client.py`.

That program needs `huggingface_hub`. The library is not one of our dependencies, because it is
large and because `transformers` restricts its version. If peergrid's environment happens to have a
suitable version, the program runs there. Otherwise uv runs it in a cached environment of its own.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from packaging.requirements import Requirement

from grid.ipc.errors import PackError
from grid.packing.terms import Variables, Words

LIBRARY: Final = Requirement("huggingface_hub>=1.1,<3")
"""The releases that the program works with. Earlier ones can't report a download's progress."""
CLIENT: Final = Path(__file__).with_name("hub_client.py")
REASON_CHARS_MAX: Final = 400
"""The length of the end of the program's stderr that is shown if it stops."""


class Listing(NamedTuple):
    """The names of a model's files at one commit."""

    commit: str
    names: list[str]
    restriction: str = ""
    """The word "private" or "gated", or "" if the model is public or the hub was not reached."""
    is_cached_copy: bool = False
    """True if the hub was not reached. `names` then has only the files in this machine's cache."""


@dataclass
class Hub:
    """A running `hub_client.py`. Its methods raise PackError."""

    _process: subprocess.Popen[str]
    _stderr: IO[bytes]

    def list_files(self, model: str, revision: str) -> Listing:
        """Return the commit that `revision` names at this moment, and its files."""
        return Listing(**self._ask(["list", model, revision], lambda done, total: None))

    def download(
        self, model: str, commit: str, name: str, progress: Callable[[int, int], None]
    ) -> Path:
        """Return the path of a model's file in the user's cache, and download it if necessary.

        `progress` receives the number of bytes that have arrived, and the file's size.
        """
        return Path(self._ask(["download", model, commit, name], progress)).resolve()

    def _ask(self, request: list[str], progress: Callable[[int, int], None]) -> Any:
        """Send a request as a line of JSON, and read the program's lines until it has ended."""
        stdin = self._process.stdin
        stdout = self._process.stdout
        assert stdin is not None
        assert stdout is not None
        with contextlib.suppress(BrokenPipeError):
            print(json.dumps(request), file=stdin, flush=True)
        for line in stdout:
            match json.loads(line):
                case ["progress", done, total]:
                    progress(done, total)
                case ["done", result]:
                    return result
                case ["failed", message, hint]:
                    from grid.worker.processes.indexes import without_credentials

                    raise PackError(without_credentials(message), without_credentials(hint))
        raise PackError(
            f"the download of hf://{request[1]} stopped: {_reason(self._stderr)}", "submit again"
        )


@contextlib.contextmanager
def connect() -> Iterator[Hub]:
    """Run the program during a `with` block. Raises PackError if it can't start."""
    reason = ""
    for python, variables in _interpreters():
        with (
            tempfile.TemporaryFile() as stderr,
            subprocess.Popen(
                [*python, "-P", str(CLIENT)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                env=variables,
                text=True,
                process_group=0,
            ) as process,
        ):
            try:
                assert process.stdout is not None
                # This reads lines until the program says that it is ready, or until it exits.
                if '["ready"]\n' in process.stdout:
                    yield Hub(process, stderr)
                    return
                reason = _reason(stderr)
            finally:
                # The group includes the program if uv has started it. After Ctrl-C, it would
                # otherwise finish its download first.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    raise PackError(
        f"hf:// needs the package {LIBRARY.name}, which can't be installed: {reason}",
        f"check that the package index is reachable, or install '{LIBRARY}' beside peergrid",
    )


def _interpreters() -> Iterator[tuple[Words, Variables]]:
    """Yield commands that may start a Python with the library, each with its variables.

    The fastest comes first. Only the last one needs a package index.
    """
    with contextlib.suppress(metadata.PackageNotFoundError):
        if metadata.version(LIBRARY.name) in LIBRARY.specifier:
            yield [sys.executable], os.environ
    # These imports are slow, because they load trio.
    from grid.worker.processes import indexes, tools

    uv = tools.uv_program()
    variables = tools.uv_variables()
    variables |= indexes.configured(uv, variables).variables
    variables.pop("PYTHONPATH", None)
    run = [uv, "tool", "run", "--quiet", "--python", sys.executable, "--from", str(LIBRARY)]
    yield [*run, "--offline", "python"], variables
    yield [*run, "python"], variables


def _reason(stderr: IO[bytes]) -> str:
    stderr.seek(0)
    text = " ".join(stderr.read().decode("ascii", "ignore").split())
    return text[-REASON_CHARS_MAX:] or "the program gave no reason"
