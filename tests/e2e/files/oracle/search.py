"""Checks many programs in few jobs, and narrows a wrong program down for the report.

A job costs as much as dozens of programs, so the programs of one block of seeds share a job. If
that job fails, or does something wrong that names no program, it is divided until one is to blame.
"""

from __future__ import annotations

import itertools
import re
import shutil
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from tests.e2e.files.oracle import comparison, runs
from tests.e2e.files.oracle.comparison import Judgement
from tests.e2e.files.oracle.generator import BLOCK_SEEDS, generate
from tests.e2e.files.oracle.programs import Program, seeds_in
from tests.e2e.files.oracle.setups import Setup, link_to_new_folder
from tests.e2e.grids import Peer

SHRINK_JOBS_MAX = 30
"""The number of jobs after which a program counts as small enough. Each takes about a second."""


@dataclass
class Result:
    """A program with its judgement, and the seeds of all programs in its job."""

    program: Program
    judgement: Judgement
    company: list[int]


class Search:
    """Runs programs on the grid of one set-up."""

    def __init__(self, setup: Setup, peer: Peer, folder: Path) -> None:
        """Submit jobs through `peer`, from temporary subfolders of `folder`."""
        self._setup, self._peer = setup, peer
        self._folder = link_to_new_folder(folder / "projects") if setup.has_links else folder
        self.job_count = 0

    def check(self, seeds: Iterable[int]) -> Iterator[Result]:
        """Yield a result for each seed."""
        for _, block in itertools.groupby(seeds, lambda seed: (seed - 1) // BLOCK_SEEDS):
            ordinary, identity = [], []
            for program in (generate(seed, self._setup) for seed in block):
                if program.hazard and program.hazard.may_fail and not program.hazard.is_unseen:
                    yield self._alone(program)
                else:
                    (identity if program.tests_identity else ordinary).append(program)
            for programs, size in (
                (ordinary, self._setup.programs_per_job),
                (identity, self._setup.identity_programs_per_job),
            ):
                for at in range(0, len(programs), size):
                    yield from self._together(programs[at : at + size])

    def report(self, result: Result, shrink: bool = False) -> str:
        """Run a wrong program alone, and return its seed, its steps and its differences."""
        seed, name = result.program.seed, self._setup.name
        lines = [f"seed {seed} is wrong in the set-up {name}"]
        alone = self._alone(result.program) if len(result.company) > 1 else result
        if not alone.judgement.differences:
            seeds = f"{min(result.company)}..{max(result.company)}"
            lines.append(f"it was right alone, and wrong in one job with the seeds {seeds}")
        else:
            result = self._shrunk(alone) if shrink else alone
        return "\n".join([*lines, str(result.program), *map(str, result.judgement.differences)])

    def _together(self, programs: Sequence[Program]) -> list[Result]:
        serial, job = self._run(programs)
        seeds = [program.seed for program in programs]
        has_inotify = self._setup.has_inotify
        judged = [comparison.judge(each, serial, job, has_inotify) for each in programs]
        results = [Result(*pair, seeds) for pair in zip(programs, judged, strict=True)]
        unclaimed = comparison.judge_whole_job(programs, serial, job)
        if len(programs) == 1:
            results[0].judgement.differences += unclaimed
            return results
        if not job.status and not unclaimed:
            # The grid gives some warnings once in a job, or names only the first few files. The
            # message about another program may therefore have taken the place of a program's own.
            return [
                self._alone(each.program) if each.judgement.lacks_only_message else each
                for each in results
            ]
        named = [each for each in programs if each.seed in _last_named(job)]
        first = named if 0 < len(named) < len(programs) else programs[: len(programs) // 2]
        parts = self._together(first) + self._together([p for p in programs if p not in first])
        is_explained = any(
            part.judgement.differences
            or (job.status and part.judgement.is_told and part.program.hazard.may_fail)
            for part in parts
        )
        if not is_explained:
            # The fault needs the whole company, or it is rare. One program has to stand for it.
            results[0].judgement.differences += unclaimed
            return [results[0], *(part for part in parts if part.program is not programs[0])]
        return parts

    def _alone(self, program: Program) -> Result:
        return self._together([program])[0]

    def _run(self, programs: Sequence[Program]) -> tuple[runs.Run, runs.Run]:
        folder = self._folder / f"job{self.job_count}"
        try:
            serial = runs.run_serially(programs, folder / "serial")
            if failed := {key: text for key, text in serial.observed.items() if "FAILED" in text}:
                raise InvalidProgram(f"steps fail without the grid: {failed}")
            self.job_count += 1
            return serial, runs.run_on_grid(programs, folder / "grid", self._peer)
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def _shrunk(self, result: Result) -> Result:
        """Drop ever fewer steps at a time, as long as the first kind of difference remains."""
        kind, last_job = result.judgement.differences[0].kind, self.job_count + SHRINK_JOBS_MAX
        count = result.program.step_count
        while count > 1:
            count = (count + 1) // 2
            keys = [step.key for step in result.program.steps() if not _is_hazard(step.code)]
            for at in reversed(range(0, len(keys), count)):
                if self.job_count >= last_job:
                    return result
                try:
                    smaller = self._alone(_without(result.program, keys[at : at + count]))
                except InvalidProgram:
                    continue
                if any(each.kind == kind for each in smaller.judgement.differences):
                    result = smaller
        return result


class InvalidProgram(Exception):
    """A step fails in the serial run, so the generator or the shrinking has made a mistake."""


def _last_named(job: runs.Run) -> set[int]:
    """Return the seeds in the last line of a job's stderr that names any program."""
    return next(filter(None, map(seeds_in, reversed(job.stderr.splitlines()))), set())


def _is_hazard(code: str) -> bool:
    return re.search(r"\bx\d+\b", code) is not None


def _without(program: Program, keys: Sequence[str]) -> Program:
    stages = [
        [[step for step in task if step.key not in keys] for task in tasks]
        for tasks in program.stages
    ]
    return replace(program, stages=stages)
