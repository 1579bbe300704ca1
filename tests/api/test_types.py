"""Tests the types that a type checker infers for the public API."""

from __future__ import annotations

from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


api = pytest.importorskip("mypy.api")

SCRIPT = """
from concurrent.futures import Future
import grid

def total(values: list[int], power: int = 1) -> int:
    return 0

ref = grid.put([1, 2, 3])
one: Future[int] = grid.submit(total, ref, power=2)
results: list[int] = list(grid.map(total, [ref]))
with grid.Executor(max_workers=2) as pool:
    other: Future[int] = pool.submit(total, ref)
reveal_type(ref)
reveal_type(ref.get())
grid.submit(total, "wrong")
grid.Executor(options=grid.options(retries=1))
grid.Executor(mp_context=3)
"""


def test_refs_pass_for_what_they_stand_for(tmp_path: Path) -> None:
    script = tmp_path / "job.py"
    script.write_text(SCRIPT)
    out, err, _ = api.run(
        ["--no-error-summary", "--follow-imports=silent", "--config-file=", str(script)]
    )
    assert err == ""
    said = [line.partition(": ")[2] for line in out.splitlines()]
    assert said == [
        'note: Revealed type is "grid.api.refs.Ref[list[int]]"',
        'note: Revealed type is "list[int]"',
        'error: Argument 2 has incompatible type "str"; expected "list[int]"  [arg-type]',
        'error: Unexpected keyword argument "mp_context" for "Executor"  [call-arg]',
        'note: "Executor" defined in "grid.api.executor"',
    ]
