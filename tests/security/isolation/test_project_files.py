"""Tests that a job's output can't choose the packages of the next submission."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from cli import download
from tests.cli import downloading
from tests.cli.downloading import offered

pytestmark = pytest.mark.slow


NAMES = [
    "pyproject.toml",
    "PyProject.TOML",
    "uv.lock",
    "uv.toml",
    "requirements.txt",
    "requirements-dev.txt",
    "pylock.toml",
    "setup.py",
    "job.py.lock",
    ".python-version",
    ".venv/bin/python",
]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the working folder, which has the script `src/tools/job.py`."""
    (tmp_path / "project/src/tools").mkdir(parents=True)
    (tmp_path / "project/src/tools/job.py").touch()
    monkeypatch.chdir(tmp_path / "project")
    return tmp_path / "project"


def submit(*names: str, links: dict[str, str] | None = None, text: str = "new") -> None:
    contents = {name: (stat.S_IFLNK, target) for name, target in (links or {}).items()}
    contents |= dict.fromkeys(names, (0o644, text))
    downloading.fetch_in_place(*offered(contents), Path("src/tools/job.py"), list(names))


def written(folder: Path) -> set[str]:
    return {
        os.path.relpath(os.path.join(parent, name), folder)
        for parent, _, names in os.walk(folder)
        for name in names
        if name != "job.py"
    }


@pytest.mark.parametrize("name", NAMES)
def test_project_files_go_into_a_new_folder(
    project: Path, name: str, capfd: pytest.CaptureFixture[str]
) -> None:
    places = [name, f"src/{name}", f"src/tools/{name}"]
    submit(*places, "result.csv")
    assert written(project) == {"result.csv", *(f"grid-job/{place}" for place in places)}
    (line,) = (line for line in capfd.readouterr().err.splitlines() if "grid-job" in line)
    assert line.startswith(name)


def test_files_above_the_working_folder_keep_apart(project: Path) -> None:
    contents = {"../uv.lock": (0o644, "above"), "uv.lock": (0o644, "here")}
    downloading.fetch_in_place(*offered(contents), Path("src/tools/job.py"), list(contents))
    assert written(project.parent) == {"project/grid-job/uv.lock", "project/grid-job-2/uv.lock"}


@pytest.mark.parametrize("into", [".", "missing/..", "absolute"])
def test_download_that_does_not_know_the_script(
    project: Path, into: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if into == "absolute":
        (project.parent / "elsewhere").mkdir()
        monkeypatch.chdir(project.parent / "elsewhere")
        into = str(project)
    files = dict.fromkeys(["output/uv.lock", "src/pyproject.toml"], (0o644, ""))
    downloading.fetch(*offered(files), Path(into), download.OUTPUT_PREFIX)
    assert written(project) == {"grid-job/uv.lock", "grid-job/src/pyproject.toml"}


def test_output_folder_with_a_script_of_any_name(project: Path) -> None:
    (project / "tools").mkdir()
    downloading.fetch(*offered({"uv.lock": (0o644, "")}), Path("tools"), script=Path("tools/run"))
    assert written(project) == {"tools/grid-job/uv.lock"}


def test_users_own_file_stays_and_the_folder_is_always_new(project: Path) -> None:
    (project / "requirements.txt").write_text("six")
    submit("requirements.txt", text="six")
    assert written(project) == {"requirements.txt"}
    submit("requirements.txt", text="si")
    submit("requirements.txt", text="six evil", links={"grid-job-2": "."})
    assert {name: (project / name).read_text() for name in written(project)} == {
        "requirements.txt": "six",
        "grid-job/requirements.txt": "si",
        "grid-job-3/requirements.txt": "six evil",
    }


def test_links_lead_no_project_file_home(project: Path) -> None:
    (project / "settings").mkdir()
    (project / "settings/main.toml").write_text("mine")
    (project / "pyproject.toml").symlink_to("settings/main.toml")
    links = {"way": ".", "other": "settings", "uv.lock": "planted"}
    submit("way/uv.toml", "other/main.toml", "planted", links=links)
    assert (project / "pyproject.toml").read_text() == "mine"
    aside = {f"grid-job/{name}" for name in ("way/uv.toml", "other/main.toml", "uv.lock")}
    assert written(project) == {"pyproject.toml", "settings/main.toml", "planted", *aside}


def test_project_files_elsewhere_come_home_like_others(project: Path) -> None:
    submit("model/requirements.txt", text="old")
    names = "model/requirements.txt", "made/main.py", "made/pyproject.toml"
    submit(*names)
    downloading.fetch(*offered({"a.py": (0o644, ""), "uv.lock": (0o644, "")}), Path("new"))
    assert written(project) == {*names, "new/a.py", "new/uv.lock"}
    assert (project / "model/requirements.txt").read_text() == "new"
