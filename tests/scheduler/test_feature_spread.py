"""Keeps optional features in their own files, so that each can be changed without the others.

For each feature, `FEATURES` records how many other source files name it in an identifier. A count
may only fall. Lower it here when it has. To connect a feature to a job without naming it, give it
an `Extension` (`grid/scheduler/extension.py`).
"""

import functools
import re
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]


class Feature(NamedTuple):
    words: str
    """A pattern for the words that name the feature, in identifiers and in its files' paths."""
    files_max: int


FEATURES = {
    "actors": Feature("actors?", 29),
    "checkpoints": Feature("checkpoint(s|ed)?", 26),
    "gpus": Feature("gpus?", 62),
    "reuse": Feature("reus(e|er|able)", 27),
    "tracing": Feature("trac(es?|er|ed|ing)", 40),
    "verification": Feature("verif(y|ying|ier|ication)", 38),
}
PROSE = re.compile(r'''""".*?"""|#[^\n]*|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*\'''', re.DOTALL)
UNRELATED = re.compile(
    r"lowlevel\.checkpoint\w*|\.f_trace\b|\bverify\w*\(|identity import (\([^)]*\)|.*)"
)
"""Code that uses the same words for other things: trio's checkpoints, the attribute `f_trace` of
Python's frames, and checks of signatures.
"""


def words_of(text: str) -> set[str]:
    """Split identifiers in snake case and camel case into lowercase words."""
    return {word.lower() for word in set(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", text))}


def words_in_code(source: str) -> set[str]:
    return words_of(UNRELATED.sub(" ", PROSE.sub(" ", source)))


@functools.cache
def words_by_file() -> dict[str, set[str]]:
    paths = (path for top in ("grid", "cli", "dht") for path in (ROOT / top).rglob("*.py"))
    return {str(path.relative_to(ROOT)): words_in_code(path.read_text("utf-8")) for path in paths}


def other_files_naming(feature: str) -> list[str]:
    names = re.compile(FEATURES[feature].words).fullmatch
    return sorted(
        path
        for path, words in words_by_file().items()
        if any(map(names, words)) and not any(map(names, words_of(path)))
    )


@pytest.mark.slow
@pytest.mark.parametrize("feature", FEATURES)
def test_feature_does_not_spread_to_more_files(feature: str) -> None:
    files = other_files_naming(feature)
    assert 0 < len(files) <= FEATURES[feature].files_max, "\n".join(files)


@pytest.mark.slow
@pytest.mark.parametrize("feature", [name for name in FEATURES if name != "gpus"])
@pytest.mark.parametrize("name", ["job_run", "execution", "conclusion"])
def test_run_of_a_job_names_no_extension(feature: str, name: str) -> None:
    assert f"grid/scheduler/{name}.py" in words_by_file()
    assert f"grid/scheduler/{name}.py" not in other_files_naming(feature)


def test_only_identifiers_count() -> None:
    source = '"""Doc."""\nActorCall(GPUS_MAX, factor, "text")  # Remark.\nlowlevel.checkpoint()'
    assert words_in_code(source) == {"actor", "call", "gpus", "max", "factor"}
