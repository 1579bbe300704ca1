"""Runs the cells of a notebook in a real ipykernel, alone and with `grid.connect()`."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from jupyter_client.manager import start_new_kernel

from tests import PATIENCE_S
from tests.e2e.grids import Peer

pytestmark = pytest.mark.slow

TEXT = """
import functools, os
WORD = os.environ.get('WORD')
RATE = {rate}
def logged(function):
    @functools.wraps(function)
    def wrapper():
        return function()
    return wrapper
def plain():
    return {plain}
@logged
def decorated():
    return {decorated}
class Cleaner:
    def run(self):
        return {method}
    @property
    def size(self):
        return {size}
{more}
"""
MODEL = """
MODEL = None
def load():
    global MODEL
    MODEL = "loaded"
def use():
    return MODEL
"""
USER = """
from text import RATE, Cleaner, plain
class Special(Cleaner):
    pass
def use():
    return RATE, plain(), Special().run()
"""
BEGIN = """
import grid
{start}
import os, text, user
from text import Cleaner, plain
cleaner = Cleaner()
stored = grid.put([cleaner])
import model
grid.setup(model.load)
class Mine(Cleaner):
    pass
def look(given):
    import text as imported
    return (
        plain(), text.plain(), imported.plain(), text.decorated(), cleaner.run(), given.run(),
        Cleaner().size, text.RATE, user.use(), getattr(imported, "added", int)(),
        Mine().run(), eval("plain()"), text.WORD,
    )
def compare():
    here = look(cleaner)
    there = [*grid.map(look, [cleaner] * 3), grid.submit(look, cleaner).result()]
    assert there == [here] * 4, (here, there)
    print(*here[1:4], here[6])
"""
NEW_WORKER = """
try:
    grid.submit(os._exit, 1).result()
except grid.WorkerDied:
    compare()
"""


class Notebook:
    """A kernel, and the module `text` in its folder."""

    def __init__(self, folder: Path, manager: Any, client: Any) -> None:
        self.folder, self.manager, self.client = folder, manager, client
        self._values: dict[str, object] = dict.fromkeys(
            ["rate", "plain", "decorated", "method", "size"], 0
        ) | {"more": ""}
        self._saved_s = time.time()

    def edit(self, **values: object) -> None:
        """Save the module with these values, under a later time than any earlier version."""
        self._values |= values
        self._saved_s += 2
        (path := self.folder / "text.py").write_text(TEXT.format(**self._values))
        os.utime(path, (self._saved_s, self._saved_s))

    def run(self, cell: str, error: str | None = None) -> str:
        """Run a cell and return its output. The cell is interrupted if it prints "waiting"."""
        shown = []

        def show(message: Any) -> None:
            shown.append(message["content"].get("text", ""))
            if "waiting" in shown[-1]:
                self.manager.interrupt_kernel()

        reply = self.client.execute_interactive(
            cell, output_hook=show, timeout=PATIENCE_S, stop_on_error=False
        )["content"]
        assert reply.get("ename") == error, "\n".join([*shown, *reply.get("traceback", ())])
        return "".join(shown)


@pytest.fixture
def notebook(one: Peer, tmp_path: Path) -> Iterator[Notebook]:
    variables = one.environment(IPYTHONDIR=str(tmp_path / "ipython"), GRID_PROGRESS="0")
    variables["PATH"] = f"{os.path.dirname(sys.executable)}:{variables['PATH']}"
    (folder := tmp_path / "notebook").mkdir()
    manager, client = start_new_kernel(startup_timeout=PATIENCE_S, cwd=str(folder), env=variables)
    try:
        yield Notebook(folder, manager, client)
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


@pytest.mark.parametrize("start", ["", "grid.connect()"], ids=["alone", "connected"])
def test_tasks_run_the_code_that_the_kernel_runs(notebook: Notebook, start: str) -> None:
    run, edit = notebook.run, notebook.edit
    edit()
    (notebook.folder / "user.py").write_text(USER)
    (model := notebook.folder / "model.py").write_text(MODEL)
    run(f"%load_ext autoreload\n%autoreload 2\n{BEGIN.format(start=start)}")
    assert run("compare()") == "0 0 0 0\n"
    edit(plain=1, method=1)
    assert run("compare()") == "1 1 0 0\n"
    model.write_text(MODEL.replace("return MODEL", "return MODEL.upper()"))
    os.utime(model, (time.time() + 2,) * 2)
    cell = "print(*grid.submit(lambda: (stored.get()[0].run(), model.use())).result())"
    assert run(cell) == "1 LOADED\n"
    edit(decorated=2)
    assert run("compare()") == "1 1 2 0\n"
    edit(size=3, rate=3, more="def added():\n    return 3")
    assert run("compare()") == run(NEW_WORKER) == "1 1 2 3\n"
    # A new statement makes IPython run the whole module again, in place of patching it.
    edit(plain=4, method=4, rate=4, more="assert RATE")
    assert run("compare()") == "4 4 2 3\n"
    edit(plain="not Python at all")
    assert run(NEW_WORKER).endswith("4 4 2 3\n")
    run("%autoreload 3")
    edit(plain=5, method=5)
    assert run("compare()") == "5 5 2 3\n"
    run("%autoreload 1\n%aimport text")
    edit(plain=6, method=6)
    assert run("compare()") == "6 6 2 3\n"
    run("%autoreload 0")
    edit(plain=7, method=7)
    assert run("compare()") == run(NEW_WORKER) == "6 6 2 3\n"
    run("%autoreload")
    edit(plain=8, method=8)
    assert run("compare()") == "7 7 2 3\n"
    assert run("import importlib\nimportlib.reload(text)\ncompare()") == "8 8 2 3\n"
    assert run("%env WORD=new\nimportlib.reload(text)\ncompare()").endswith("8 8 2 3\n")
    assert run("text.RATE = 9\ncompare()") == "8 8 2 3\n"

    run("import time\ndef wait(what):\n    print('waiting', flush=True)\n    what()")
    cell = "futures = [grid.submit(time.sleep, 1e6) for _ in range(grid.slots())]\n"
    said = run(f"{cell}wait(futures[0].result)", "KeyboardInterrupt")
    assert "the unfinished calls of sleep go on and hold slots" in said
    assert run("[each.cancel() for each in futures]\ncompare()") == "8 8 2 3\n"

    run("def numbers():\n    yield from [1e6] * grid.slots()\n    print('waiting', flush=True)")
    run("list(grid.map(time.sleep, numbers()))", "KeyboardInterrupt")
    assert run("compare()") == "8 8 2 3\n"

    if start:
        said = run("grid.submit(lambda: open('/tmp/left.txt', 'w').write('kept')).result();")
        assert "is in grid-outside/: /tmp/left.txt" in said
        assert run("pass") == ""
        assert (notebook.folder / "grid-outside/tmp/left.txt").read_text() == "kept"
