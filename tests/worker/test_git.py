"""Compares the stand-in for `git` with the real Git, on the repository that was recorded."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from grid.packing import checkout
from grid.packing.submission import Submission
from grid.packing.versions import Version
from grid.protocol import codec
from grid.protocol.checkout import NAMED_CHANGES_MAX, Checkout
from grid.worker.git import installation
from tests import PATIENCE_S
from tests.doubles.repositories import FIRST_COMMIT, sh

pytestmark = pytest.mark.slow

QUESTIONS = """
rev-parse HEAD
rev-parse --short HEAD
rev-parse --short=12 --verify -q HEAD
rev-parse --verify HEAD^{commit}
rev-parse --abbrev-ref HEAD
rev-parse --symbolic-full-name HEAD
--no-pager -c safe.directory=* -C . rev-parse @
branch --show-current
symbolic-ref HEAD
symbolic-ref -q --short HEAD
describe
describe --always HEAD
describe --tags
describe --tags --exact-match
describe --tags --abbrev=0
describe --always --abbrev=0
describe --always --dirty
describe --always --broken --dirty=+ --abbrev=40
describe --tags --dirty --always --long --match v*
status --porcelain
status --porcelain=v1 -uno
status --porcelain --untracked-files=normal
status -s
diff --quiet
diff --quiet HEAD
diff --staged --quiet
diff --no-ext-diff --quiet --exit-code
update-index -q --refresh
diff-files --quiet
diff-index --quiet HEAD --
diff-index --quiet --cached HEAD
""".strip().splitlines()
OTHERS = """
log -1
status
status -sb
status --porcelain a.txt
diff
diff --stat
diff --quiet HEAD~1
diff --quiet -- a.txt
ls-files
branch
tag
remote -v
config --get remote.origin.url
rev-list --count HEAD
rev-parse HEAD~1
rev-parse --short=x HEAD
rev-parse --show-toplevel
rev-parse --git-dir
rev-parse --is-inside-work-tree
rev-parse --abbrev-ref @{upstream}
symbolic-ref HEAD refs/heads/other
describe --all
describe --match other*
--git-dir=.git rev-parse HEAD
-C missing rev-parse HEAD
-C .. rev-parse HEAD
add .
--version
""".strip().splitlines()
TAGGED = "git tag -am v1 v1.0-rc-1; git commit -qm second --allow-empty; git tag v2-light"
STATES = {
    "clean": "",
    "on a tag": "git tag -am v1 v1.0",
    "after a tag": TAGGED,
    "edited": f"{TAGGED}; echo more | tee -a 'b c.txt' src/é.txt; rm docs/d.txt",
    "staged": "git mv 'b c.txt' src/moved.txt; git checkout -qb topic/one",
    "untracked": "mkdir src/new; touch src/new/file 'src/n o'",
    "hidden untracked": "touch src/new; git config status.showUntrackedFiles no",
    "detached": f"{TAGGED}; git checkout -q HEAD~1; git config core.abbrev 9",
    "no commits": "rm -rf .git docs *.txt; git init -qb trunk; git add src/x.txt",
    "submodule": (
        "git clone -q . lib; git add lib 2>/dev/null; git commit -qm lib; touch lib/untracked"
    ),
}


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(checkout, "PATIENCE_S", PATIENCE_S)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    sh(tmp_path / "project", FIRST_COMMIT)
    return tmp_path / "project"


def git(folder: Path, line: str, **variables: str) -> tuple[int, str, str]:
    done = subprocess.run(
        ["git", *shlex.split(line)],
        cwd=folder,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout, done.stderr


def recorded(folder: Path, **fields: Any) -> Checkout | None:
    os.chdir(folder)
    fields = {"script": f"{folder.name}/job.py", "cwd": folder.name} | fields
    return checkout.record(Submission("job", argv=[], code="", python="", **fields))


class Job:
    """A workspace with the stand-in, and with one worker's copy of the submitted folder."""

    def __init__(self, tmp_path: Path, folder: Path, **fields: Any) -> None:
        self.checkout = recorded(folder, **fields)
        self.workspace = tmp_path / "it's a workspace"
        self.folder = self.workspace / "work/worker-1" / folder.name
        shutil.copytree(folder, self.folder, ignore=shutil.ignore_patterns(".git"))
        spec: Any = SimpleNamespace(checkout=self.checkout, cwd=folder.name, is_batch=True, argv=())
        self.variables = installation.install(
            spec, self.workspace, sys.executable, {**os.environ}, has_sandbox=False
        )

    def git(self, line: str) -> tuple[int, str, str]:
        return git(self.folder, line, **self.variables)


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("subfolder", ["", "src"])
def test_answers_are_those_at_home(
    tmp_path: Path, project: Path, state: str, subfolder: str
) -> None:
    sh(project, STATES[state])
    job = Job(tmp_path, project / subfolder)
    for line in QUESTIONS:
        status, out, _ = git(project / subfolder, line)
        if state == "no commits" and (status > 1 or "rev-parse" in line):
            assert job.git(line) == git(job.folder, line), line
        else:
            assert job.git(line)[:2] == (status, out), line


def test_linked_worktree_has_its_own_branch(tmp_path: Path, project: Path) -> None:
    sh(project, "git worktree add -qb side ../side; cd ../side; git commit -qm more --allow-empty")
    job = Job(tmp_path, tmp_path / "side")
    assert job.git("branch --show-current")[1] == "side\n"
    assert job.git("rev-parse HEAD") == git(project, "rev-parse side")


def test_other_commands_do_what_they_do_without_the_stand_in(tmp_path: Path, project: Path) -> None:
    sh(project, TAGGED)
    job = Job(tmp_path, project)
    for line in OTHERS:
        assert job.git(line) == git(job.folder, line), line
        assert job.git(line)[0] or line == "--version"


def test_repositories_that_the_job_makes_are_real(tmp_path: Path, project: Path) -> None:
    sh(tmp_path / "other", f"{FIRST_COMMIT}git commit -qm other --allow-empty")
    job = Job(tmp_path, project)
    expected = git(tmp_path / "other", "rev-parse HEAD")
    for option, name in ("", "clone"), ("--bare", "bare"):
        assert job.git(f"clone -q {option} {tmp_path}/other {name}")[0] == 0
        assert job.git(f"-C {name} rev-parse HEAD") == expected
    assert git(job.folder, "rev-parse HEAD", GIT_DIR="bare", **job.variables) == expected
    assert job.git("rev-parse HEAD") == git(project, "rev-parse HEAD")
    job.git("init -qb fresh")
    assert job.git("branch --show-current")[1] == "fresh\n"


def test_nested_repository_never_gets_the_outer_commit(tmp_path: Path, project: Path) -> None:
    sh(project / "vendor/lib", FIRST_COMMIT)
    sh(tmp_path / "other", FIRST_COMMIT)
    (project / "linked").symlink_to(tmp_path / "other")
    job = Job(tmp_path, project)
    for folder in "vendor/lib", "vendor/lib/src", "linked":
        assert job.git(f"-C {folder} rev-parse HEAD")[:2] == (128, "")
    (job.folder / "made").mkdir()
    for folder in "vendor", "made":
        assert job.git(f"-C {folder} rev-parse HEAD") == git(project, "rev-parse HEAD")


def test_nested_repository_with_sent_files_is_found_in_a_huge_project(
    tmp_path: Path, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkout, "SEARCHED_ENTRIES_MAX", 0)
    sh(project / "lib", FIRST_COMMIT)
    job = Job(tmp_path, project, versions={f"{project}/lib/src/x.txt": Version.of([b""])})
    assert job.git("-C lib/src rev-parse HEAD")[:2] == (128, "")


def test_script_in_a_repository_is_submitted_from_outside(tmp_path: Path, project: Path) -> None:
    (tmp_path / "desk").mkdir()
    project = project.rename(tmp_path / "desk/project")
    job = Job(tmp_path, tmp_path / "desk", script="desk/project/src/job.py")
    assert job.git("-C project rev-parse HEAD") == git(project, "rev-parse HEAD")
    assert job.git("rev-parse HEAD")[0] == 128


def test_no_name_leaves_a_repository_that_holds_the_home(tmp_path: Path) -> None:
    home = tmp_path / "home"
    sh(home, f"{FIRST_COMMIT}echo more >>a.txt; mkdir -p taxes diary/work; touch taxes/2020")
    sh(home / "diary/work/clients", FIRST_COMMIT)
    for folder in home, home / "diary/work":
        data = codec.encode(recorded(folder))
        for name in b"a.txt", b"taxes", b"diary", b"clients", b"remote", b"first":
            assert name not in data
    job = Job(tmp_path, home / "diary/work")
    assert job.git("status --porcelain")[1] == ' M "(names not sent)"\n?? "(names not sent)"\n'
    assert job.git("describe --always --dirty") == git(home, "describe --always --dirty")


def test_far_untracked_files_and_those_of_without_are_not_named(project: Path) -> None:
    sh(project, "touch notes.txt src/near.txt; echo more >>src/é.txt")
    found = recorded(project / "src", options={"without": ["é.txt"]})
    assert found
    assert found.changes == (' M "(names not sent)"', '?? "(names not sent)"', "?? src/near.txt")
    assert recorded(project, options={"without": [".git"]}) is None


def test_many_changes_stay_a_small_record(project: Path) -> None:
    sh(project, "touch $(seq 1000); git add [0-9]*; echo more >>src/x.txt")
    found = recorded(project)
    assert found
    assert found.changes
    assert found.changes[NAMED_CHANGES_MAX:] == ('A  "(names not sent)"', ' M "(names not sent)"')


def test_status_that_takes_too_long_is_unknown_and_not_clean(
    tmp_path: Path, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = subprocess.run

    def slow(words: list[str], **options: Any) -> Any:
        if "status" in words:
            raise subprocess.TimeoutExpired(words, options["timeout"])
        return run(words, **options)

    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "run", slow)
        job = Job(tmp_path, project)
    assert job.git("rev-parse HEAD") == git(project, "rev-parse HEAD")
    for line in "status --porcelain", "diff --quiet", "describe --always --dirty":
        assert job.git(line)[0] > 1


def test_recording_leaves_the_index_alone(project: Path) -> None:
    os.utime(project / "a.txt", (1, 1))
    before = (project / ".git/index").read_bytes()
    found = recorded(project)
    assert found
    assert found.changes == ()
    assert (project / ".git/index").read_bytes() == before


def test_broken_repository_or_missing_git_gives_no_record(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "/nowhere")
        assert recorded(project) is None
    (project / ".git/HEAD").write_text("nonsense")
    assert recorded(project) is None


def test_machine_without_git_answers_too(tmp_path: Path, project: Path) -> None:
    job = Job(tmp_path, project)
    job.variables["PATH"] = job.variables[installation.VARIABLE]
    assert job.git("rev-parse HEAD") == git(project, "rev-parse HEAD")
    assert job.git("log") == (127, "", "git: command not found\n")


def test_login_shell_keeps_the_stand_in(tmp_path: Path, project: Path) -> None:
    job = Job(tmp_path, project)
    sh(tmp_path / "home", "echo PATH=/usr/bin:/bin >.bash_profile")
    words = ["bash", "-lc", "git rev-parse HEAD"]
    out = subprocess.check_output(words, cwd=job.folder, env=os.environ | job.variables, text=True)
    assert out == git(project, "rev-parse HEAD")[1]
