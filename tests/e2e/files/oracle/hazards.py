"""Adds a hazard to a program, and says how far the grid may then depart from a serial run.

A hazard has its own folder, which no other step uses. It therefore can't excuse a difference in the
rest of the program.
"""

from __future__ import annotations

import random
from dataclasses import replace

from tests.e2e.files.oracle.programs import FIRST_MAP, SECOND_MAP, Hazard, Input, Program
from tests.e2e.files.oracle.setups import Setup
from tests.e2e.files.oracle.thresholds import LARGE_SIZES

HOME_FILE = "a file is not uploaded"
SHARED_FILE = "a task changes a shared file in place"


def plant(program: Program, setup: Setup, rng: random.Random) -> None:
    """Add the files and the steps of one hazard that this set-up has."""
    planter = _Planter(program, setup, rng)
    choices = [planter.sibling_read, planter.hard_link, planter.home_file, planter.heading] * 2
    choices.append(planter.unused_home_file)
    choices += [planter.unseen_appends] * 2
    if program.style.weight == "heavy":
        choices.append(planter.open_reader)
        if not setup.fetches_on_demand:
            choices.append(planter.shared_file)
    program.inputs[f"{planter.folder}/sent.dat"] = Input(20)
    program.hazard = rng.choice(choices)()


class _Planter:
    """Each public method adds one kind of hazard to the program, and returns its description."""

    def __init__(self, program: Program, setup: Setup, rng: random.Random) -> None:
        self._program, self._setup, self._rng = program, setup, rng
        self.folder = f"x{program.seed}"
        self._path = f"{self.folder}/risky.dat"
        self._other = f"{self.folder}/other.dat"
        self._is_script = program.style.kind == "script"
        self._is_shell = not self._is_script or rng.random() < 0.5
        self._rows = tuple(
            f"row{program.seed}n{task}" for task in range(len(program.stages[FIRST_MAP]))
        )

    def _add(self, stage: int, task: int, python: str, shell: str) -> str:
        code = (shell if self._is_shell else python).format(
            path=self._path, other=self._other, folder=self.folder, row=self._rows[task]
        )
        return self._program.add(stage, task, code, self._is_shell)

    def _append(self, stage: int, task: int) -> str:
        return self._add(stage, task, "append('{path}', '{row}')", "echo {row} >> {path}")

    def _read(self, stage: int, task: int) -> str:
        return self._add(stage, task, "show('{path}')", "cksum < {path}")

    def _look(self, stage: int, task: int) -> str:
        python = "print(os.path.exists('{path}'))"
        return self._add(stage, task, python, "[ ! -f {path} ] || echo found")

    def _add_rows_below_heading(self) -> None:
        shell = "[ -f {path} ] || echo heading > {path}; echo {row} >> {path}"
        for task in range(len(self._rows)):
            self._add(FIRST_MAP, task, "add_row('{path}', '{row}')", shell)

    def sibling_read(self) -> Hazard:
        if self._rng.random() < 0.3:
            # Nothing can see a program look for a file.
            if self._is_shell:
                return self.heading()
            self._append(FIRST_MAP, 0)
            step = self._look(FIRST_MAP, 1)
        else:
            self._program.inputs[self._path] = Input(30)
            # The shell replaces the file, because it may be a shared one.
            self._add(FIRST_MAP, 0, "append('{path}', '{row}')", "sed -i 1i{row} {path}")
            step = self._read(FIRST_MAP, 1)
        hazard = Hazard("a task reads a file that a sibling changes", (self._path,), (step,))
        return replace(
            hazard, is_race=True, is_unseen=self._is_shell and not self._setup.has_inotify
        )

    def hard_link(self) -> Hazard:
        stage = self._rng.choice([FIRST_MAP - 1, FIRST_MAP]) if self._is_script else FIRST_MAP
        python = "write('{other}', 'linked', 14); os.link('{other}', '{path}')"
        self._add(stage, 0, python, "echo linked > {other}; ln {other} {path}")
        hazard = Hazard("a hard link outlasts its task or call", (self._path, self._other))
        if not self._is_script:
            return hazard
        self._is_shell = False
        self._append(stage + 1, 0)
        step = self._add(stage + 1, 0, "show('{other}')", "")
        return replace(hazard, steps=(step,), may_fail=True)

    def home_file(self) -> Hazard:
        self._program.inputs[self._path] = Input(40, is_sent=False)
        stages = [FIRST_MAP - 1, FIRST_MAP, SECOND_MAP] if self._is_script else [FIRST_MAP]
        stage, use = self._rng.choice(stages), self._rng.choice(["append", "read", "look", "list"])
        # Of a program's uses of the file, the grid sees at most a listing and a task's append.
        is_seen_append = use == "append" and self._setup.has_filter and stage % 2 == 1
        is_unseen = self._is_shell and not is_seen_append
        hazard = Hazard(HOME_FILE, (self._path,), may_fail=True, is_unseen=is_unseen)
        if use == "append":
            self._append(stage, 0)
            return replace(hazard, files_may_differ=True, rows=self._rows[:1])
        if use == "list":
            python = "print(sorted(os.listdir('{folder}')))"
            step = self._add(stage, 0, python, "find {folder} -type f | sort")
        else:
            step = self._read(stage, 0) if use == "read" else self._look(stage, 0)
        return replace(hazard, steps=(step,))

    def unused_home_file(self) -> None:
        """A file that the program doesn't miss is no hazard, so it must cause no message."""
        self._program.inputs[self._path] = Input(40, is_sent=False)

    def heading(self) -> Hazard:
        """The table must be exact, but a warning may come with it."""
        if self._is_shell and not self._setup.has_filter:
            return self.unseen_appends()
        self._add_rows_below_heading()
        return Hazard("each sibling writes a missing heading", (self._path,))

    def unseen_appends(self) -> Hazard:
        self._is_shell = True
        shells = ["if [ -f {path} ]; then echo {row} >> {path}; else echo {row} > {path}; fi"]
        shells.append("echo {row} > {path}")
        if not self._setup.has_filter:
            shells += ["", "echo {row} >> {path}"]
        shell = self._rng.choice(shells)
        if shell:
            for task in range(len(self._rows)):
                self._add(FIRST_MAP, task, "", shell)
        else:
            self._add_rows_below_heading()
        name = "siblings' programs write one new file"
        return Hazard(name, (self._path,), files_may_differ=True, rows=self._rows, is_race=True)

    def shared_file(self) -> Hazard:
        self._program.inputs[self._path] = Input(max(LARGE_SIZES))
        python = ["os.truncate('{path}', 9)", "os.chmod('{path}', 0o600)", "os.utime('{path}')"]
        shell = [
            "echo {row} >> {path}",
            "echo {row} > {path}",
            "printf {row} | dd of={path} conv=notrunc status=none",
            "truncate -s 9 {path}",
            "touch {path}",
        ]
        self._add(FIRST_MAP, 0, self._rng.choice(python), self._rng.choice(shell))
        return Hazard(SHARED_FILE, (self._path,), may_fail=True)

    def open_reader(self) -> Hazard:
        self._program.inputs[self._other] = Input(max(LARGE_SIZES))
        self._program.inputs[self._path] = Input(LARGE_SIZES[2])
        if not self._setup.fetches_on_demand:
            if not self._is_script:
                return self.shared_file()
            self._is_shell = False
        self._add(FIRST_MAP, 0, "show('{other}')", "cksum < {other}")
        step = self._add(
            FIRST_MAP,
            0,
            "with open('{path}', 'rb', 0) as file: append('{path}', '{row}'); show_rest(file)",
            "(exec 3< {path}; echo {row} >> {path}; cksum <&3)",
        )
        name = "a reader stays open beyond the budget for copies"
        return Hazard(name, (self._path,), (step,), may_fail=True)
