"""The code that the adapters of peergrid's own engines share.

For each row of the results table, the adapter runs the script `work.py` once. The script prints its
measurements as lines of JSON.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from benchmarks.rivals import work
from benchmarks.rivals.engines.base import ALL, Engine, version

SCRIPT = Path(work.__file__)
MODULES = ("blake3", "cloudpickle", "cryptography", "kademlia", "msgspec", "nacl", "trio", "typer")
PACKAGES = ("peergrid", "trio", "msgspec", "cryptography", "blake3", "cloudpickle")
STDERR_SHOWN = 1500
"""The number of characters that are shown from the end of a failed script's stderr."""
FILE_SCRIPT = """
import grid
def increment(x): return x + 1
assert grid.submit(increment, 1).result() == 2
print("first", flush=True)
"""

OnEvent = Callable[[dict[str, Any]], None]


class Scripted(Engine):
    """An engine that runs each measurement as a script.

    Subclasses define `command`, which chooses between `grid submit` and `python job.py`.
    """

    modules = MODULES
    packages = PACKAGES
    rows: ClassVar[frozenset[str]] = ALL

    def start(self) -> None:
        self.folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)

    def stop(self) -> None:
        self.folder.cleanup()

    def command(self, options: list[str]) -> tuple[list[str], dict[str, str]]:
        """Return the command-line words that precede the script's path, and the environment.

        `options` are options of `grid submit`.
        """
        raise NotImplementedError

    def options(self, measure: str, params: dict[str, Any]) -> list[str]:
        """Return the options of `grid submit` that this measurement needs."""
        return ["--with", f"numpy=={version('numpy')}"] if measure == "array" else []

    def script(
        self, measure: str, params: dict[str, Any], on_event: OnEvent | None = None
    ) -> work.Values:
        """Run one measurement, and return its values. Raises RuntimeError if the script fails."""
        words, env = self.command(self.options(measure, params))
        given = json.dumps({"workers": self.workers, **params})
        errors = Path(self.folder.name) / "stderr"
        found: work.Values | None = None
        said = ""
        with errors.open("wb") as stderr:
            process = subprocess.Popen(
                [*words, str(SCRIPT), measure, given],
                stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, text=True, env=env, cwd=self.folder.name,
            )  # fmt: skip
            assert process.stdout is not None
            with process.stdout, contextlib.ExitStack() as on_failure:
                on_failure.callback(process.kill)
                for line in process.stdout:
                    event = json.loads(line)
                    if event["event"] == "values":
                        found = event["values"]
                    elif event["event"] == "error":
                        said = event["message"]
                    elif event["event"] == "kill":
                        timer = threading.Timer(event["after_s"], self.kill_worker, (event["pid"],))
                        timer.daemon = True
                        timer.start()
                    elif on_event is not None:
                        on_event(event)
                on_failure.pop_all()
            status = process.wait()
        if found is None or status:
            raise RuntimeError(
                said
                or f"exit status {status}: {errors.read_text(errors='replace')[-STDERR_SHOWN:]}"
            )
        return found

    def kill_worker(self, pid: int) -> None:
        """Kill a worker with SIGKILL. The adapter does this because a sandboxed script can't."""
        raise NotImplementedError

    def values(self, row: str, measure: str, params: dict[str, Any]) -> work.Values:
        special = getattr(self, f"grid_{measure}", None)
        self.ensure()
        if special is not None:
            found: work.Values = special(**params)
            return found
        return self.script(measure, params)

    def cold(self) -> tuple[list[str], dict[str, str]]:
        """Return the command and environment for timing a cold start.

        The command prints its first line as soon as its first task has returned.
        """
        path = Path(self.folder.name) / "job.py"
        path.write_text(FILE_SCRIPT)
        words, env = self.command([])
        return [*words, str(path)], env


def wait_until(look: Callable[[], bool], within_s: float, what: str) -> None:
    """Poll until `look` returns True. Raises TimeoutError(`what`) after `within_s` seconds."""
    deadline = time.monotonic() + within_s
    while not look():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.02)
