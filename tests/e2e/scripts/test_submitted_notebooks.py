"""Submits notebooks. Their jobs install nbclient from a package index."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.e2e.grids import Peer, runs
from tests.e2e.scripts.test_projects import peer
from tests.packing.test_pack import write

pytestmark = pytest.mark.slow

__all__ = ["peer"]


def notebook(*sources: str, language: str = "python") -> str:
    old = {"output_type": "stream", "name": "stdout", "text": "old"}
    cell = {"cell_type": "code", "execution_count": 7, "metadata": {}, "outputs": [old]}
    kernel = {"name": "only-at-home", "display_name": "Mine", "language": language}
    cells = [cell | {"source": source} for source in sources]
    return json.dumps(
        {"cells": cells, "metadata": {"kernelspec": kernel}, "nbformat": 4, "nbformat_minor": 4}
    )


def outputs(path: Path) -> list[set[str]]:
    cells = json.loads(path.read_text())["cells"]
    return [{output["output_type"] for output in cell["outputs"]} for cell in cells]


@pytest.mark.full
def test_cells_run_in_their_folder_and_make_calls_on_the_grid(peer: Peer) -> None:
    text = notebook(
        "import grid, helper\nlines = !cat start.txt\nstart = int(lines[0])",
        "def f(x): return x * helper.RATE + start\nprint(list(grid.map(f, [1, 2])))",
        "start = 0\nprint(list(grid.map(f, [1])))",
        "import pathlib\npathlib.Path('made').write_text('yes')",
    )
    path = write(peer.folder, "sub/study.ipynb", text)
    write(path.parent, "helper.py", "RATE = 10")
    write(path.parent, "start.txt", "5")
    done = peer("submit", "sub/study.ipynb")
    runs(done, "[15, 25]\n[10]\n")
    assert "3 tasks" in done.err
    assert (path.read_text(), path.with_name("made").read_text()) == (text, "yes")
    expected = [set(), {"stream"}, {"stream"}, {"execute_result"}]
    assert outputs(path.with_name("study.executed.ipynb")) == expected


@pytest.mark.full
def test_a_failing_cell_fails_the_job(peer: Peer) -> None:
    done = peer("submit", peer.script(notebook("print(1)", "1 / 0", "print(2)"), "a.ipynb"))
    assert (done.status, done.out) == (1, "1\n")
    assert "ZeroDivisionError" in done.err
    assert outputs(peer.folder / "a.executed.ipynb") == [{"stream"}, {"error"}, set()]


def test_what_cannot_run_is_refused(peer: Peer) -> None:
    assert "can't be read" in peer("submit", peer.script("[]", "a.ipynb")).error
    assert "only Python" in peer("submit", peer.script(notebook(language="R"), "a.ipynb")).error
    name = peer.script(notebook("1"), "a.ipynb")
    assert "is a notebook" in peer("submit", "--array", "1-2", name).error
    assert "is a notebook" in peer("run", name).error
