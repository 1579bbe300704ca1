"""Tests that a script without a header gets the versions of its project or environment."""

import os
import sys

import pytest

from tests.doubles.packages import wheel
from tests.packing.packages.test_indexes import pinned_to, write_project

OLD = {"acme": "public 1.0", "tool": "public 1.0"}


def locked(desk, *dependencies, more=""):
    desk.project(*dependencies, more=more)
    desk.uv("lock", "--upgrade-package", "acme==1.0", "--upgrade-package", "tool==1.0")


def environment(desk, *words, name=".venv"):
    desk.uv("venv", "--python", sys.executable, name)
    desk.uv("pip", "install", "--python", f"{name}/bin/python", *words)
    return next((desk.folder / name).glob("lib/*/site-packages"))


def test_versions_come_from_uv_lock_which_stays_unchanged(desk):
    locked(desk, "acme", "tool")
    assert desk.packages("import acme", script="scripts/job.py") == OLD
    assert desk.last.notes == ["packages come from uv.lock"]
    before = (desk.folder / "uv.lock").read_text()
    wheel(desk.public.folder, "added", "new")
    desk.project("acme", "tool", "added")
    assert desk.packages("import acme") == OLD | {"added": "new"}
    assert (desk.folder / "uv.lock").read_text() == before


def test_plain_script_beside_a_project_stays_light(desk):
    locked(desk, "acme", "tool")
    assert desk.packages("try:\n    import acme\nexcept ImportError:\n    pass") == {}
    assert desk.packages("import acme", with_=["acme"]) == {"acme": "public 1.0"}
    assert desk.packages("import acme", with_=["acme>1"]) == {"acme": "public 2.0"}


def test_with_adds_to_the_project(desk):
    locked(desk, "acme")
    found = desk.packages("import acme, tool", with_=["tool"])
    assert found == {"acme": "public 1.0", "tool": "public 2.0"}


@pytest.mark.parametrize("has_lock", [True, False])
def test_with_takes_a_package_from_where_the_project_pins_it(desk, company, has_lock):
    wheel(desk.public.folder, "user", "public", requires=("acme",))
    desk.project("acme", "tool", more=pinned_to(company.url))
    if has_lock:
        desk.uv("lock")
    assert desk.packages("import acme", with_=["acme"]) == {"acme": "company"}
    assert desk.packages("import user", with_=["user"]) == {"acme": "company", "user": "public"}


def test_broken_project_matters_only_for_its_own_packages(desk):
    desk.project("acme>9")
    assert desk.packages("import tool", with_=["tool"]) == {"tool": "public 2.0"}
    assert "acme>9" in str(desk.refused("import acme", with_=["acme"]))
    assert "acme>9" in str(desk.refused("import acme"))


def test_tools_for_development_come_only_if_they_are_imported(desk):
    locked(desk, "acme", more='[dependency-groups]\ndev = ["tool"]')
    assert desk.packages("import acme") == {"acme": "public 1.0"}
    assert desk.packages("import tool") == OLD


def test_member_of_a_workspace(desk):
    write_project(desk.folder / "acme", "member")
    app = '[project]\nname = "app"\nversion = "1"\ndependencies = ["acme", "tool"]'
    desk.write("app/pyproject.toml", app)
    sources = "[tool.uv.sources]\nacme = { workspace = true }"
    locked(desk, more=f'[tool.uv.workspace]\nmembers = ["app", "acme"]\n{sources}')
    os.chdir("app")
    assert desk.packages("import tool", script="app/job.py") == OLD | {"acme": "member"}


@pytest.mark.parametrize("name", ["pyproject.toml", "requirements.txt"])
def test_file_without_exact_versions_gets_the_installed_ones(desk, name):
    desk.project("acme", "tool<2", "peergrid") if "toml" in name else desk.write(
        name, "acme\ntool<2"
    )
    assert desk.packages("import acme") == OLD | {"acme": "public 2.0"}
    environment(desk, "acme==1.0")
    assert desk.packages("import acme") == OLD
    assert desk.last.notes == [f"packages come from {name}"]
    assert not (desk.folder / "uv.lock").exists()


def test_module_is_found_in_a_package_of_another_name(desk):
    wheel(desk.public.folder, "kit", "kit", files={"hidden/__init__.py": ""})
    desk.write("requirements.txt", "kit")
    assert desk.packages("import hidden") == {"kit": "kit"}
    assert "job.py:1 imports nosuch" in str(desk.refused("import nosuch"))


def test_active_environment_gives_the_imported_packages_and_what_they_need(desk, monkeypatch):
    wheel(desk.public.folder, "user", "user", requires=("acme",))
    environment(desk, "user", "acme==1.0", "tool==1.0", name="../active")
    monkeypatch.setenv("VIRTUAL_ENV", str(desk.folder.parent / "active"))
    assert desk.packages("import user") == {"user": "user", "acme": "public 1.0"}
    assert desk.last.notes == [f"packages come from the environment {desk.folder.parent}/active"]
    assert desk.travelling == []
    assert "tool" in desk.packages("import user\ntry: import tool\nexcept ImportError: pass")


@pytest.mark.parametrize("requirements", ["", "acme\ntool"])
@pytest.mark.parametrize("version", ["1.0", "7.0"])
def test_package_installed_from_a_private_index_never_becomes_its_namesake(
    desk, company, monkeypatch, version, requirements
):
    wheel(company.folder, "acme", "company", version)
    environment(desk, "--index", company.url, "acme", "tool")
    monkeypatch.setenv("VIRTUAL_ENV", str(desk.folder / ".venv"))
    if requirements:
        desk.write("requirements.txt", requirements)
    assert desk.packages("import acme, tool") == {"acme": "company", "tool": "public 2.0"}
    assert desk.travelling == ["acme"]


def test_conda_packages_that_pypi_lacks_are_named(desk, company, monkeypatch):
    site = environment(desk, "--index", company.url, "acme", "tool", name="conda")
    (desk.folder / "conda/conda-meta").mkdir()
    for file in site.glob("*.dist-info/INSTALLER"):
        file.write_text("conda")
    (site / "bare.py").touch()
    monkeypatch.setenv("CONDA_PREFIX", str(desk.folder / "conda"))
    assert desk.packages("import tool") == {"tool": "public 2.0"}
    assert "needs acme 1.0 from conda" in str(desk.refused("import acme, tool"))
    assert "needs bare from conda" in str(desk.refused("import bare"))


@pytest.mark.skipif(os.getuid() != 0, reason="only root can make another user's file")
def test_another_users_project_above_the_script_is_ignored(desk):
    os.chown(desk.write("requirements.txt", "acme"), 12345, 12345)
    assert "doesn't declare" in str(desk.refused("import acme", script="mine/job.py"))


def test_project_that_needs_a_python_that_is_missing(desk):
    desk.write("pyproject.toml", '[project]\nname = "lab"\nrequires-python = ">=3.99"')
    assert "requires Python >=3.99" in str(desk.refused("import acme"))
