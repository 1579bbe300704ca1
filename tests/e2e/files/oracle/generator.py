"""Generates a random program from a seed.

Apart from its hazard, a program gives the same result whether or not sibling tasks see each other's
changes. Siblings use separate files (see `model.py`), append to a common file, or write a scratch
file before they read it. No step fails in a serial run.
"""

from __future__ import annotations

import functools
import itertools
import posixpath
import random
import string

from tests.e2e.files.oracle import hazards, operations, signals
from tests.e2e.files.oracle.model import APPENDERS, SCRIPT, File, Model
from tests.e2e.files.oracle.programs import FIRST_MAP, SECOND_MAP, Input, Program, Style
from tests.e2e.files.oracle.setups import FAR, NEAR, Setup
from tests.e2e.files.oracle.thresholds import LARGE_SIZES, SMALL_SIZES

BLOCK_SEEDS = 40
"""The number of consecutive seeds that have one style, and can therefore share a job."""
STYLES = (
    Style("script", "heavy", (FAR, ""), has_signals=True),
    Style("each", "light", has_signals=True),
    Style("array", "heavy", has_signals=True),
    Style("script", "light", has_signals=True),
    Style("script", "heavy"),
    Style("array", "heavy"),
    Style("script", "light", (FAR, "")),
    Style("each", "heavy"),
    Style("script", "mixed", (FAR, NEAR)),
    Style("script", "heavy", (NEAR, FAR)),
    Style("array", "light"),
    Style("script", "heavy", (FAR, FAR)),
    Style("each", "mixed", (FAR, "")),
    Style("script", "mixed"),
)
"""The styles that the blocks of seeds have in turn. Most have no signals, because one interruption
may end the pauses for the whole job, and the pauses need testing too.
"""
HAZARD_SHARE = 0.08
IDENTITY_SEEDS = 3
"""One in this many programs has operations that depend on a file's identity."""
IDENTITY_SHARE = 0.5
"""The share of such a program's steps that have those operations."""
SHELL_SHARE = 0.4
SIGNAL_SHARE = 0.4
"""The share of steps that run under signals, in a style that has them."""
INPUT_MODES = (*[0o644] * 24, *[0o755] * 5, 0o600)
MODES = ("600", "640", "644", "700", "755")
"""The modes that steps set. A download never grants more than the umask 022 allows, and a read-only
file would behave differently for root.
"""
EXISTING = ("edited", "held", "opened", "through", "over", "gone", "src", "seen", "old_link")
"""The roles of files that exist before a step, beginning with those that fewest files can have."""


def generate(seed: int, setup: Setup) -> Program:
    """Return the program for this seed. What counts as a hazard depends on the set-up."""
    return _Generator(seed, setup).generate()


@functools.cache
def _fields(template: str) -> frozenset[str]:
    fields = {name for _, name, _, _ in string.Formatter().parse(template) if name}
    return frozenset(fields | {"src"} if "target" in fields else fields)


class _Generator:
    def __init__(self, seed: int, setup: Setup) -> None:
        self.style = STYLES[(seed - 1) // BLOCK_SEEDS % len(STYLES)]
        self.setup = setup.rules_for(self.style)
        self.may_have_stubs = setup.fetches_on_demand and self.style.weight != "light"
        self.rng = random.Random(seed)
        self.program = Program(seed, self.style, tests_identity=seed % IDENTITY_SEEDS == 0)
        self.model = Model(f"p{seed}", self.setup, self.style.weight == "light")
        self.numbers = itertools.count(1)
        self.is_script = self.style.kind == "script"

    def generate(self) -> Program:
        task_count = self.rng.randint(2, 3)
        self._add_inputs(task_count)
        if self.is_script:
            self._add_steps(FIRST_MAP - 1, SCRIPT, self.rng.randint(0, 4))
        self._add_map(FIRST_MAP, task_count)
        if self.is_script:
            self._add_steps(FIRST_MAP + 1, SCRIPT, self.rng.randint(0, 3))
            self._add_map(SECOND_MAP, self.rng.randint(1, 2))
            self._add_steps(SECOND_MAP + 1, SCRIPT, self.rng.randint(0, 3))
            if self.rng.random() < 0.5:
                self.program.add(
                    SECOND_MAP + 1, 0, f"show_folder('{self.model.root}')", is_shell=False
                )
        if self.rng.random() < HAZARD_SHARE:
            hazards.plant(self.program, self.setup, self.rng)
        return self.program

    def _add_inputs(self, task_count: int) -> None:
        root = self.model.root
        # With `--each`, the folders whose names begin with "item" are the items.
        names = [f"item{task}" for task in range(task_count)] if self.style.kind == "each" else []
        self.model.folders = [f"{root}/{name}" for name in names or ["a", "b"]]
        for folder in (root, *self.model.folders):
            for _ in range(self.rng.randint(1, 2)):
                path = self._name(folder, "in")
                size = self._size(self.style.weight == "heavy")
                mtime_s = 1_200_000_000 + self.rng.randrange(10**6)
                self.program.inputs[path] = Input(size, self.rng.choice(INPUT_MODES), mtime_s)
                self.model.files[path] = File(input_size=size, is_input=True)

    def _add_map(self, stage: int, task_count: int) -> None:
        self.program.stages[stage] = [[] for _ in range(task_count)]
        self.model.begin_map(task_count, self.rng)
        if self.style.kind == "each":
            self.model.owners.update(zip(self.model.folders, itertools.count()))
        log = self._common_log(stage) if self.rng.random() < 0.4 else ""
        for task in range(task_count):
            self._add_steps(stage, task, self.rng.randint(1, 4))
        if log:
            self._add_appends(stage, log)
        if self.rng.random() < 0.2:
            self._add_scratch(stage)

    def _add_steps(self, stage: int, actor: int, count: int) -> None:
        self.model.actor = actor
        for number in range(count):
            self.model.is_first_step = number == 0
            paths = None
            while paths is None:
                templates, is_shell = self._choose_templates(actor)
                template = self.rng.choice(templates)
                paths = self._choose_paths(_fields(template))
            code = template.format(**paths, **self._values())
            self.program.add(stage, max(actor, 0), code, is_shell)
            self.model.apply(paths)

    def _choose_templates(self, actor: int) -> tuple[tuple[str, ...], bool]:
        """Return the templates for an actor's next step, and True if they are for sh."""
        is_shell = self._is_shell()
        if not self._is_under_signals():
            if self.program.tests_identity and self.rng.random() < IDENTITY_SHARE:
                return (
                    operations.SHELL_IDENTITY if is_shell else operations.PYTHON_IDENTITY,
                    is_shell,
                )
            return operations.SHELL if is_shell else operations.PYTHON, is_shell
        if actor == SCRIPT and self.may_have_stubs:
            # A script with stubs is paused, and can't run again as a task can. The job therefore
            # fails if a signal interrupts the script's C code or one of its programs.
            return signals.PYTHON, False
        return signals.SHELL if is_shell else signals.PYTHON + signals.C_CODE, is_shell

    def _choose_paths(self, fields: frozenset[str]) -> dict[str, str] | None:
        """Return a different path for each role in `fields`, or None if a role can't be filled."""
        paths: dict[str, str] = {}
        for role in filter(fields.__contains__, (*EXISTING, "dir", "gone_dir")):
            free = [path for path in self.model.candidates(role) if path not in paths.values()]
            if not free:
                return None
            paths[role] = self.rng.choice(free)
        for role in filter(fields.__contains__, ("new", "temp", "link")):
            paths[role] = self._name(self.rng.choice(self.model.places()), role)
        if "new_dir" in fields:
            paths["new_dir"] = f"{self.model.root}/dir{next(self.numbers)}"
        if "link" in paths:
            # The text leads through the program's folder, so it stays valid in a folder's copy.
            up = "" if posixpath.dirname(paths["link"]) == self.model.root else "../"
            paths["target"] = up + posixpath.relpath(paths["src"], self.model.root)
        return paths

    def _common_log(self, stage: int) -> str:
        """Reserve a new or an existing file to which all tasks of a map will append."""
        root = self.model.root
        existing = [
            path
            for path, file in self.model.files.items()
            if posixpath.dirname(path) == root and not file.target
        ]
        is_new = not existing or self.rng.random() < 0.5
        path = self._name(root, "log") if is_new else self.rng.choice(existing)
        self.model.owners[path] = APPENDERS
        may_hold = not is_new and self.model.script_may_hold(path)
        if self.is_script and may_hold and self.rng.random() < 0.3:
            reader = f"reader_{self.program.seed}_{stage}"
            self.program.add(stage - 1, 0, f"{reader} = open('{path}', 'rb', 0)", is_shell=False)
            self.program.add(stage + 1, 0, f"with {reader}: show_rest({reader})", is_shell=False)
        return path

    def _add_appends(self, stage: int, path: str) -> None:
        is_new = path not in self.model.files
        shell_is_exact = self.setup.has_filter if is_new else not self.model.may_share
        if not (shell_is_exact or self.is_script):
            return
        for task in range(len(self.program.stages[stage])):
            is_shell = shell_is_exact and self._is_shell()
            if not self._is_under_signals():
                template = "echo {word} >> {path}" if is_shell else "append('{path}', '{word}')"
            elif is_shell:
                template = self.rng.choice(signals.SHELL_APPENDS)
            else:
                is_c_code = shell_is_exact and self.rng.random() < 0.5
                template = signals.C_APPEND if is_c_code else signals.PYTHON_APPEND
            self.program.add(stage, task, template.format(path=path, **self._values()), is_shell)
        if is_new and shell_is_exact:
            self.program.scratch.append(path)
        self.model.files[path] = File()

    def _add_scratch(self, stage: int) -> None:
        """Make each task of a map write one name, read it, and perhaps remove it."""
        path, is_shell = self._name(self.model.root, "scratch"), self._is_shell()
        stays = self.rng.random() < 0.5 and not is_shell
        if is_shell:
            template = "yes {word} | head -c {size} > {path}; cksum < {path}"
            template += "" if stays else "; rm {path}"
        else:
            template = "write('{path}', '{word}', {size}); show('{path}')"
            template += "" if stays else "; os.remove('{path}')"
        for task in range(len(self.program.stages[stage])):
            self.program.add(stage, task, template.format(path=path, **self._values()), is_shell)
        if stays:
            self.program.scratch.append(path)
            self.model.files[path] = File()

    def _values(self) -> dict[str, object]:
        number = next(self.numbers)
        return {
            "word": f"w{self.program.seed}n{number}",
            "row": number,
            "size": self._size(self.style.weight != "light"),
            "mode": self.rng.choice(MODES),
            "time": 1_000_000_000 + self.rng.randrange(10**6) / 2,
        }

    def _size(self, may_be_large: bool) -> int:
        is_large = may_be_large and self.rng.random() < 0.6
        return self.rng.choice(LARGE_SIZES if is_large else SMALL_SIZES)

    def _name(self, folder: str, stem: str) -> str:
        return f"{folder}/{stem}{next(self.numbers)}.dat"

    def _is_shell(self) -> bool:
        return not self.is_script or self.rng.random() < SHELL_SHARE

    def _is_under_signals(self) -> bool:
        return self.style.has_signals and self.rng.random() < SIGNAL_SHARE
