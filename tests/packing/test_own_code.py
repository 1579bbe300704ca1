"""Tests how the user's own code is found if it doesn't lie beside the script, and `-m`."""

from __future__ import annotations

import json
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from grid.ipc.errors import PackError
from grid.packing import imports
from grid.packing.auto_files import FileCollector
from grid.packing.own_code import runnable
from grid.packing.pack import Submission, pack
from tests.packing.projects import environment, install_editable
from tests.packing.test_pack import desk, members, packed, refused, told, write

pytestmark = pytest.mark.slow


__all__ = ["desk"]

PROJECT = '[project]\nname = "lab-tool"\nversion = "1.2"\n'


@pytest.fixture(autouse=True)
def plain_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def site(desk: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The site-packages folder of an activated, empty environment."""
    monkeypatch.setenv("VIRTUAL_ENV", str(desk.parent / "env"))
    return environment(desk.parent / "env")


def sent(submission: Submission) -> list[str]:
    """Return the user's files in the archive, apart from the script."""
    return sorted(name for name in members(submission) if ".grid/" not in name and name != "job.py")


def generated(submission: Submission) -> dict[str, str]:
    with tarfile.open(submission.code) as archive:
        files = {each.name: archive.extractfile(each) for each in archive if ".grid/" in each.name}
        return {name: file.read().decode() for name, file in files.items() if file}


def walked(desk: Path, text: str, *declared: str) -> imports.Imports:
    script = write(desk, "job.py", text)
    return imports.walk(imports.parse(script)[1], FileCollector(desk, script), declared)


def test_pythonpath_travels_with_its_imports_and_the_files_that_it_names(desk, monkeypatch):
    write(desk.parent, "lib/helper.py", "import other\nopen('table.csv')")
    for name in ("lib/other.py", "lib/table.csv", "lib/unused.py", "later/other.py"):
        write(desk.parent, name)
    monkeypatch.setenv("PYTHONPATH", "../lib:../later")
    submission = packed(desk, "import helper")
    assert sent(submission) == ["../lib/helper.py", "../lib/other.py", "../lib/table.csv"]
    first = Path(submission.code).read_bytes()
    assert Path(pack("job.py", [], {}, desk.parent).code).read_bytes() == first


def test_precedence_is_pythons(desk, site, monkeypatch):
    for name in ("a.py", "c/notes.py", "lib/a.py", "lib/b.py", "lib/colorsys.py"):
        write(desk, name)
    for name in ("a.py", "b.py", "c/__init__.py", "d.py", "this.py"):
        write(desk, f"edited/{name}")
    write(site, "d.py")
    write(site, "edited.pth", f"{desk}/edited\n")
    monkeypatch.setenv("PYTHONPATH", "lib")
    found = walked(desk, "import a, b, c, d, colorsys, this")
    expected = ["a.py", "edited/c/__init__.py", "lib/b.py", "lib/colorsys.py"]
    assert sorted(map(os.path.relpath, found.files)) == expected
    assert [*found.foreign] == ["d"]
    assert found.mentioned == {"d", "this"}
    assert found.path == [desk / "lib", desk / "edited"]


def test_parts_of_a_namespace_come_from_several_folders_and_packages(desk, site, monkeypatch):
    write(desk, "one/acme/core.py")
    write(desk, "two/acme/util/__init__.py")
    write(site, "acme/cloud.py")
    monkeypatch.setenv("PYTHONPATH", "one:two")
    found = walked(desk, "import acme.core, acme.cloud\nfrom acme import util")
    assert found.path == [desk / "one", desk / "two"]
    assert [*found.foreign] == ["acme.cloud"]


def test_installed_packages_on_pythonpath_and_peergrids_checkout_never_travel(desk, monkeypatch):
    write(desk, "vendor/six.py")
    write(desk, "vendor/six-1.0.dist-info/RECORD", "six.py,,\n")
    monkeypatch.setenv("PYTHONPATH", f"vendor:{Path(imports.__file__).parents[2]}")
    found = walked(desk, "import six, dht, benchmarks")
    assert (found.files, [*found.foreign]) == (set(), ["six", "dht", "benchmarks"])


@pytest.mark.parametrize("folder", ["src/", ""])
def test_project_that_is_not_installed_travels_with_its_version(desk, folder):
    write(desk.parent, "pyproject.toml", PROJECT + '[project.scripts]\nlab = "front:main"\n')
    write(desk.parent, f"{folder}labtool/__init__.py")
    write(desk.parent, f"{folder}front.py")
    submission = packed(desk, "import labtool")
    assert sent(submission) == [f"../{folder}front.py", f"../{folder}labtool/__init__.py"]
    assert submission.lock is None
    files = generated(submission)
    assert "Version: 1.2" in files[".grid/site/lab_tool-1.2.dist-info/METADATA"]
    assert "lab = front:main" in files[".grid/site/lab_tool-1.2.dist-info/entry_points.txt"]


def test_project_hides_peergrids_packages_but_not_its_own_dependencies(desk):
    write(desk.parent, "pyproject.toml", PROJECT + 'dependencies = ["docker>=1"]\n')
    for name in ("src/trio/__init__.py", "src/cli/__init__.py", "docker/__init__.py"):
        write(desk.parent, name)
    found = walked(desk, "import trio, cli, docker")
    assert ([name for name, _ in found.places], [*found.foreign]) == (["trio", "cli"], ["docker"])


def test_project_that_has_to_be_compiled_is_left_to_the_packages(desk):
    write(desk, "pyproject.toml", PROJECT)
    write(desk, "Cargo.toml")
    write(desk, "src/labtool/__init__.py")
    assert [*walked(desk, "import labtool").foreign] == ["labtool"]


def test_metadata_of_an_editable_install_travels_without_credentials(desk, site):
    write(desk.parent, "far/src/labtool/__init__.py")
    install_editable(site, desk.parent / "far", "Requires-Dist: x @ https://me:hush@host/x.whl\n")
    files = generated(packed(desk, "import labtool"))
    assert files[".grid/site/lab_tool-1.2.dist-info/METADATA"].endswith("https://host/x.whl\n")
    assert not any("direct_url" in name for name in files)


def test_jobs_that_earlier_releases_accepted_keep_their_files_and_needs(desk, site, monkeypatch):
    write(desk, "lib/labtool.py")
    write(desk, "lib/six.py")
    monkeypatch.setenv("PYTHONPATH", "lib")
    assert [*walked(desk, "import six", "six>=1").foreign] == ["six"]
    optional = packed(desk, "try:\n    import labtool\nexcept ImportError:\n    pass")
    assert sent(optional) == []
    by_hand = packed(desk, "import sys\nsys.path.append('lib')\nimport labtool")
    assert sent(by_hand) == ["lib/labtool.py"]


def test_script_with_its_modules_beside_it_starts_no_interpreter(desk, site, monkeypatch):
    write(desk, "labtool/__init__.py", "from importlib.metadata import version")
    install_editable(site, desk)
    monkeypatch.delattr(subprocess, "run")
    submission = packed(desk, "import os, grid, labtool")
    assert "lab_tool-1.2.dist-info/METADATA" in members(submission)
    assert ".grid/imports.json" not in members(submission)


def test_optional_and_dynamic_imports_of_own_code_are_followed(desk, monkeypatch):
    for name in ("near.py", "lib/plugin.py", "lib/fast.py"):
        write(desk, name, "import nosuch")
    monkeypatch.setenv("PYTHONPATH", "lib")
    text = "try:\n    import fast, near\nexcept ImportError:\n    pass\n__import__('plugin')"
    assert sent(packed(desk, text)) == ["lib/fast.py", "lib/plugin.py", "near.py"]


def test_own_package_that_python_would_not_find_is_never_offered_from_an_index(desk):
    write(desk, "libs/lab/src/labtool/__init__.py")
    write(desk, "libs/lab/src/labtool/nosuch.py")
    error = refused(desk, "import labtool")
    assert "job.py:1 imports labtool, which Python doesn't find" in error.message
    assert error.hint == f"PYTHONPATH=libs/lab/src grid submit {desk}/job.py"
    assert "--with nosuch" in refused(desk, "import nosuch").hint
    write(desk, "tool/__init__.py")
    with pytest.raises(PackError) as caught:
        pack(write(desk, "tool/main.py", "import tool"), [], {}, desk.parent)
    assert caught.value.hint == "grid submit -m tool.main"


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("single", "single.py"),
        ("tool", "tool/__main__.py"),
        ("tool.sub.run", "tool/sub/run.py"),
        ("labtool.run", "src/labtool/run.py"),
    ],
)
def test_module_is_packed_with_its_header_and_its_name(desk, name, file):
    write(desk, "pyproject.toml", PROJECT)
    write(desk, "beside.py")
    write(desk, file, "# /// script\n# [tool.grid]\n# retries = 3\n# ///\nimport beside")
    module = runnable.find(name)
    submission = pack(module.script, [], {}, desk.parent, module=module)
    assert sent(submission) == ["beside.py", file]
    assert (submission.name, submission.options) == (name, {"retries": 3})
    assert json.loads(generated(submission)[".grid/imports.json"])["module"] == name


def test_module_of_an_installed_package_is_a_foreign_import(desk, site):
    write(site, "runner/__main__.py")
    module = runnable.find("runner")
    collector = FileCollector(desk, module.script, module.name)
    found = imports.walk(imports.parse(write(desk, "empty.py"))[1], collector, (), module)
    assert (found.files, [*found.foreign]) == (set(), ["runner"])


@pytest.mark.parametrize(
    ("name", "message", "hint"),
    [
        ("nosuch", "no module named nosuch", "check its name"),
        ("tool.nosuch", "no module named tool.nosuch", "check its name"),
        ("tool", "tool is a package without a __main__.py", "-m tool.core"),
        ("tool/core", "is not the name of a module", "-m tool.core"),
        (".core", "is not the name of a module", "-m core"),
        ("tool/core.py", "tool/core.py is a file", "leave out -m"),
        ("hidden", "lib/hidden.py is not on its", "PYTHONPATH=lib grid submit -m hidden"),
    ],
)
def test_module_that_cannot_run_is_explained(desk, name, message, hint):
    for file in ("tool/__init__.py", "tool/core.py", "lib/hidden.py"):
        write(desk, file)
    with pytest.raises(PackError) as caught:
        runnable.find(name)
    assert message in caught.value.message
    assert hint in caught.value.hint


def test_dynamic_version_comes_from_a_source_distribution_or_is_missed_aloud(desk):
    write(desk, "pyproject.toml", '[project]\nname = "lab-tool"\ndynamic = ["version"]\n')
    write(desk, "src/labtool/__init__.py", "import importlib.metadata")
    assert "lab-tool is not installed" in packed(desk, "import labtool").notes[0]
    write(desk, "PKG-INFO", "Name: lab-tool\nVersion: 3.1\n")
    submission = packed(desk, "import labtool")
    assert ".grid/site/lab_tool-3.1.dist-info/METADATA" in generated(submission)
    assert told(submission) == []


def test_project_that_reads_its_manifest_does_not_send_all_that_it_names(desk):
    write(desk, "pyproject.toml", PROJECT + '[tool.pytest]\ntestpaths = ["tests"]\n')
    write(desk, "src/labtool/__init__.py", "open('pyproject.toml')")
    write(desk, "tests/test_lab.py")
    assert sent(packed(desk, "import labtool")) == ["pyproject.toml", "src/labtool/__init__.py"]


def test_library_may_import_a_missing_package_for_a_feature_that_is_not_used(desk):
    text = (
        "import sys\nif sys.platform == 'win32':\n    import nowin\ndef plot():\n    import extra"
    )
    write(desk, "helper.py", text)
    write(desk, "extra.py", "import noplot")
    (note,) = packed(desk, "import helper").notes
    assert "no package for" in note
    assert all(name in note for name in ("nowin", "noplot"))
    error = refused(desk, "import helper, extra")
    assert "extra.py:1 imports noplot and nowin, which the job" in error.message


def test_folder_stays_on_the_path_although_a_file_that_never_runs_would_add_it(desk):
    write(desk, "pyproject.toml", PROJECT)
    write(desk, "setup.py", "import sys\nsys.path.insert(0, 'src')")
    write(desk, "src/labtool/__init__.py", "SKIPPED = 'setup.py'")
    assert walked(desk, "import labtool").path == [desk / "src"]


def test_plugins_of_a_project_and_of_its_dependencies_get_their_packages(desk, site):
    write(desk, "src/labtool/__init__.py", "import importlib.metadata")
    write(desk, "src/labtool/plugin.py", "import engine")
    install_editable(site, desk, "Requires-Dist: lab-more>1\nRequires-Dist: rare; extra == 'x'\n")
    for name, module in (("lab_more", "more"), ("rare", "rare")):
        points = f"[console_scripts]\nrun = runner:main\n[lab.plugins]\none = {module}:load\n"
        write(site, f"{name}-2.dist-info/entry_points.txt", points)
    assert walked(desk, "import labtool").conditional == {"engine", "more"}
