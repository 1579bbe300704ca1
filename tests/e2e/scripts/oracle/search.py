"""Runs many programs cheaply, and shrinks the wrong ones.

Starting a job costs more than a program does, so programs share jobs. One program can make another
fail, or take the blame for its warning. Each program that is not plainly right therefore runs again
alone. If one was wrong only in company, the well-behaved programs run together once more, because
their sum is a correct program too.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from tests.e2e.scripts.oracle.comparison import Judgement, judge
from tests.e2e.scripts.oracle.programs import IMPORT_GRID, Program
from tests.e2e.scripts.oracle.runs import Installation, run_serially

PROGRAMS_PER_JOB = 8
"""Each call sends the changes of all earlier programs, so larger jobs gain little."""
WARNED_SHARE_MAX = 0.03
"""The share of the right programs that may get a warning."""


class InvalidProgram(Exception):
    """A program fails in its serial run."""


@dataclass(frozen=True)
class Result:
    """The outcome of one program in one mode."""

    program: Program
    mode: str
    judgement: Judgement
    right_on: str = ""
    """An earlier installation that gets the program right. Only differing programs are tried."""
    company: tuple[Program, ...] = ()
    """All programs of the job, if this one differs only among them."""

    @property
    def verdict(self) -> str:
        verdict = self.judgement.verdict
        return "regressed" if verdict == "told" and self.right_on else verdict

    def __str__(self) -> str:
        title = f"seed {self.program.seed} in the mode {self.mode}: {self.verdict}"
        if self.right_on:
            title += f", but right on {self.right_on}"
        if self.company:
            title += f", in one job with the seeds {[each.seed for each in self.company]}"
        lines = [*map(str, self.judgement.differences), *self.judgement.messages]
        return "\n  ".join([title, *lines])


@dataclass(frozen=True)
class Search:
    """Checks programs on one installation in one mode."""

    installation: Installation
    mode: str
    earlier: Sequence[Installation] = ()

    def check(
        self, programs: Sequence[Program], per_job: int = PROGRAMS_PER_JOB, parallel: int = 1
    ) -> Generator[Result, None, None]:
        """Yield a result for each program. Raises `InvalidProgram` if the generator has a bug."""
        alone = [program for program in programs if program.is_large or program.hides_a_module]
        # Programs that import the same large libraries share jobs, so that few jobs import them.
        small = sorted(
            (program for program in programs if program not in alone),
            key=lambda program: ("pandas" in program.needs, "numpy" in program.needs),
        )
        jobs = [small[start : start + per_job] for start in range(0, len(small), per_job)]
        jobs += [[program] for program in alone]
        pool = ThreadPoolExecutor(parallel)
        try:
            for results in pool.map(self._check_job, jobs):
                yield from results
        finally:
            pool.shutdown(cancel_futures=True)

    def _check_job(self, programs: Sequence[Program]) -> list[Result]:
        together = self._run(programs)
        if len(programs) == 1:
            return [self._with_earlier(together[0])]
        alone = [
            each if each.verdict == "right" else self._run([each.program])[0] for each in together
        ]
        results = {each.program.seed: each for each in alone}
        company = tuple(each.program for each in alone if not each.judgement.differences)
        differing = {each.program.seed for each in together if each.judgement.differences}
        if len(company) > 1 and any(program.seed in differing for program in company):
            for each in together if len(company) == len(programs) else self._run(company):
                if each.judgement.differences:
                    results[each.program.seed] = replace(each, company=company)
        return [self._with_earlier(each) for each in results.values()]

    def _run(self, programs: Sequence[Program]) -> list[Result]:
        serial = run_serially(programs)
        if serial.status or " failed " in serial.out:
            raise InvalidProgram(f"{[each.seed for each in programs]}: {serial.out}{serial.err}")
        run = self.installation.run(programs, self.mode)
        return [Result(each, self.mode, judge(each, serial, run)) for each in programs]

    def _with_earlier(self, result: Result) -> Result:
        programs = result.company or (result.program,)
        for installation in self.earlier if result.judgement.differences else ():
            results = Search(installation, self.mode)._run(programs)
            if not results[programs.index(result.program)].judgement.differences:
                return replace(result, right_on=str(installation.bin))
        return result

    def shrink(self, result: Result) -> Result:
        """Drop the steps and blocks without which the program still has the same fault."""
        if result.company:
            return result
        for index in reversed(range(len(result.program.steps))):
            steps = result.program.steps
            if steps[index] != IMPORT_GRID:
                result = self._try(result, steps=steps[:index] + steps[index + 1 :])
        for name in reversed(list(result.program.modules)):
            others = {key: value for key, value in result.program.modules.items() if key != name}
            result = self._try(result, modules=others)
            for index in reversed(range(len(result.program.modules.get(name, ())))):
                blocks = result.program.modules[name]
                shorter = {name: blocks[:index] + blocks[index + 1 :]}
                result = self._try(result, modules=result.program.modules | shorter)
        return result

    def _try(self, result: Result, **changes: object) -> Result:
        """Return the result of the changed program if it has the same fault, or else `result`."""
        try:
            (new,) = self._run([replace(result.program, **changes)])
        except InvalidProgram:
            return result
        if new.judgement.verdict != result.judgement.verdict:
            return result
        if new.judgement.worst.symptom != result.judgement.worst.symptom:
            return result
        new = self._with_earlier(new) if result.right_on else new
        return new if bool(new.right_on) == bool(result.right_on) else result
