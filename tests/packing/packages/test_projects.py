"""Tests that a script without a header gets the versions of its project or environment."""

import contextlib
import os
import subprocess
import sys
import tarfile

import pytest
import trio

from grid.ipc.script_header import Header
from grid.packing import notebook
from grid.packing import project as projects
from grid.packing.packages import choose
from grid.packing.packages.installed import Installed
from grid.packing.packages.pinned import Package
from grid.packing.packages.resolver import Resolver
from grid.worker.processes.environment import EnvironmentFailed, ensure, python_minor
from tests.doubles.packages import project, serve, wheel
from tests.packing.packages.test_indexes import ACME, index_table, pinned_to, write_project
from tests.packing.test_pack import told

pytestmark = pytest.mark.slow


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
    assert told(desk.last) == ["packages come from uv.lock"]
    before = (desk.folder / "uv.lock").read_text()
    wheel(desk.public.folder, "added", "new")
    desk.project("acme", "tool", "added")
    assert desk.packages("import acme") == OLD | {"added": "new"}
    assert (desk.folder / "uv.lock").read_text() == before


def test_plain_script_beside_a_project_stays_light(desk):
    locked(desk, "acme", "tool")
    assert desk.packages("import grid, json") == {}
    assert desk.packages("try:\n    import acme\nexcept ImportError:\n    pass") == OLD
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


def test_default_groups_of_the_lock_come_too(desk):
    locked(desk, "acme", more='[dependency-groups]\ndev = ["tool"]')
    assert desk.packages("import acme") == desk.packages("import tool") == OLD


def test_member_of_a_workspace(desk):
    write_project(desk.folder / "acme", "member")
    app = '[project]\nname = "app"\nversion = "1"\ndependencies = ["acme", "tool"]'
    desk.write("app/pyproject.toml", app)
    sources = "[tool.uv.sources]\nacme = { workspace = true }"
    locked(desk, more=f'[tool.uv.workspace]\nmembers = ["app", "acme"]\n{sources}')
    os.chdir("app")
    assert desk.packages("import tool", script="app/job.py") == OLD | {"acme": "member"}


@pytest.mark.parametrize("name", ["pyproject.toml", "requirements.txt"])
def test_file_without_exact_versions_counts_until_there_is_an_environment(desk, name):
    desk.project("acme", "tool<2", "peergrid") if "toml" in name else desk.write(
        name, "acme\ntool<2"
    )
    assert desk.packages("import acme") == OLD | {"acme": "public 2.0"}
    assert told(desk.last) == [f"packages come from {name}"]
    environment(desk, "acme==1.0")
    assert desk.packages("import acme") == {"acme": "public 1.0"}
    assert not (desk.folder / "uv.lock").exists()


def test_module_is_found_in_a_package_of_another_name(desk):
    wheel(desk.public.folder, "kit", "kit", files={"hidden/__init__.py": ""})
    desk.write("requirements.txt", "kit")
    assert desk.packages("import hidden") == {"kit": "kit"}
    assert "job.py:1 imports nosuch" in str(desk.refused("import nosuch"))


def test_active_environment_gives_all_of_its_packages(desk, monkeypatch):
    wheel(desk.public.folder, "user", "user", requires=("acme",))
    environment(desk, "user", "acme==1.0", "tool==1.0", name="../active")
    monkeypatch.setenv("VIRTUAL_ENV", str(desk.folder.parent / "active"))
    assert desk.packages("import user") == {"user": "user"} | OLD
    assert told(desk.last) == [f"packages come from the environment {desk.folder.parent}/active"]
    assert desk.travelling == []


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


def test_connected_process_sends_a_package_that_has_a_public_namesake(desk, company, tmp_path):
    site = environment(desk, "--index", company.url, "acme", "tool")
    target = tmp_path / "code.tar"
    pins, _ = notebook.pack([str(site)], Resolver(), target, alone=False, works=False)
    assert ("tool==2.0" in pins, "acme" in pins) == (True, False)
    with tarfile.open(target) as archive:
        (module,) = (name for name in archive.getnames() if name.endswith(".py"))
        assert archive.extractfile(module).read() == b"company"


@pytest.mark.parametrize("is_private", [False, True])
def test_large_package_of_a_connected_process_is_compared_where_it_is_installed(
    desk, company, tmp_path, monkeypatch, is_private
):
    monkeypatch.setattr(notebook, "COMPARED_BYTES_MAX", -1)
    wheel(company.folder, "acme", "company", files={"acme_prices.py": ""})
    index = ["--index", company.url] if is_private else []
    site = environment(desk, *index, "acme==1.0", "tool")
    lock, _ = notebook.pack([str(site)], Resolver(), tmp_path / "tar", alone=False, works=False)
    refusal = pytest.raises(EnvironmentFailed, match="the index's acme has other files")
    with refusal if is_private else contextlib.nullcontext():
        trio.run(ensure, lock, python_minor(), tmp_path / "environments")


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


def test_named_package_that_matches_no_import_does_not_hide_the_project(desk):
    desk.write("requirements.txt", "acme==1.0")
    wheel(desk.public.folder, "kit", "kit", files={"hidden/__init__.py": ""})
    assert desk.packages("import hidden", with_=["kit"]) == {"kit": "kit"}
    assert desk.packages("import acme", with_=["kit"]) == {"kit": "kit", "acme": "public 1.0"}
    assert desk.packages("def f():\n    import acme", with_=["kit"]) == {"kit": "kit"}
    assert desk.last.notes[0].startswith("the job gets no package for acme")


@pytest.mark.parametrize("table", ["project.optional-dependencies", "dependency-groups"])
def test_private_package_in_an_extra_or_group(desk, company, table):
    desk.project(more=f'[{table}]\nmore = ["acme"]\n{pinned_to(company.url)}')
    assert desk.packages("import acme") == {"acme": "company"}
    assert desk.packages("import acme", with_=["acme"]) == {"acme": "company"}
    assert "--with" not in str(desk.refused("import acme", "dependencies = []"))


def test_with_asks_the_projects_index_for_another_version(desk, company):
    wheel(company.folder, "acme", "company 1.5", "1.5")
    desk.project("acme==1.0", more=pinned_to(company.url))
    assert desk.packages("import acme", with_=["acme>1"]) == {"acme": "company 1.5"}


def test_with_obeys_the_projects_constraints_unless_it_names_a_version(desk):
    desk.project(more='[tool.uv]\nconstraint-dependencies = ["tool<2"]')
    assert desk.packages("import tool", with_=["tool"]) == {"tool": "public 1.0"}
    assert desk.packages("import tool", with_=["tool>1"]) == {"tool": "public 2.0"}


def test_requirements_beside_the_script_do_not_hide_the_project_above(desk, company):
    desk.project("acme", more=index_table(company.url))
    desk.write("scripts/requirements.txt", "acme")
    for header in (None, ACME):
        assert desk.packages("import acme", header, "scripts/job.py") == {"acme": "company"}


def test_private_package_in_a_venv_without_a_project(desk, company):
    environment(desk, "--index", company.url, "acme")
    assert desk.packages("import acme") == {"acme": "company"}
    assert desk.packages("import acme", with_=["acme"]) == {"acme": "company"}
    assert "--with" not in str(desk.refused("import acme", "dependencies = []"))


def test_environment_completes_a_namespace_and_its_versions_win(desk):
    for name in ("left", "right"):
        wheel(desk.public.folder, name, name, files={f"space/{name}.py": ""})
    environment(desk, "left", "right", "tool==1.0")
    desk.write("requirements.txt", "left\ntool==2.0")
    assert "right" in desk.packages("import space.right")
    assert desk.packages("import tool")["tool"] == "public 1.0"


def test_venv_that_sees_its_base_pythons_packages(desk):
    desk.write(".venv/bin/python")
    desk.write(".venv/pyvenv.cfg", f"home = {desk.folder}/bin\ninclude-system-site-packages = true")
    sites = [
        desk.write(f"{top}/lib/python3.11/site-packages/a.py").parent for top in (".venv", ".")
    ]
    assert projects.environments(None)[0].sites == tuple(map(str, sites))


@pytest.mark.parametrize(
    "text",
    [
        "[[[",
        "[tool.uv]\nsetting-of-the-future = 1",
        '[tool.uv]\nrequired-version = "==0.1"\npip = { no-deps = true }',
    ],
)
def test_unusable_project_does_not_stop_a_script_with_a_header(desk, text):
    wheel(desk.public.folder, "user", "user", requires=("acme",))
    desk.write("pyproject.toml", text)
    found = desk.packages("import user", 'dependencies = ["user"]')
    assert found == {"user": "user", "acme": "public 2.0"}


def test_invalid_project_is_reported_if_it_may_matter(desk):
    desk.write("pyproject.toml", "[[[")
    assert "not valid TOML" in str(desk.refused("import acme"))
    desk.write("pyproject.toml", "[[tool.uv.index]")
    assert "not valid TOML" in str(desk.refused("import acme", ACME))


def test_with_builds_the_project_itself_and_leaves_nothing_in_it(desk):
    litter = "pathlib.Path('build').mkdir(exist_ok=True)"
    for name, text in project(wheel(desk.folder.parent / "built", "acme", "own"), litter).items():
        desk.write(name, text)
    assert desk.packages("import acme", with_=["acme"]) == {"acme": "own"}
    assert not (desk.folder / "build").exists()


def test_synced_project_whose_index_is_out_of_reach(desk, tmp_path, monkeypatch):
    with serve(tmp_path / "office") as index:
        wheel(index.folder, "acme", "office")
        desk.project("acme", more=pinned_to(index.url))
        desk.uv("sync", "--python", sys.executable)
    monkeypatch.setenv("UV_HTTP_RETRIES", "0")
    assert desk.packages("import acme") == {"acme": "office"}


def test_missing_password_stops_the_job_although_peergrid_has_a_namesake(desk, tmp_path):
    with serve(tmp_path / "locked", password="opensesame") as index:
        desk.project("trio", more=pinned_to(index.url).replace("acme", "trio"))
        assert "401" in str(desk.refused("import trio"))


def test_r_keeps_a_package_that_was_installed_from_a_private_index(desk, company):
    environment(desk, "--index", company.url, "acme")
    desk.write("needs.txt", "acme==1.0")
    assert desk.packages("import acme", requirements=["needs.txt"]) == {"acme": "company"}


def test_git_branch_stays_at_the_installed_commit(desk, tmp_path):
    git = "git init -q; git add .; git -c user.name=a -c user.email=a@a.test commit -qmx"
    folder = write_project(tmp_path / "repository", "first")
    subprocess.run(git, shell=True, cwd=folder, check=True)
    environment(desk, "-r", desk.write("requirements.txt", f"acme @ git+{folder.as_uri()}"))
    subprocess.run(git, shell=True, cwd=write_project(folder, "second"), check=True)
    assert desk.packages("import acme") == {"acme": "first"}


def test_environment_brings_what_its_packages_require_on_other_platforms(desk):
    elsewhere = "darwin" if sys.platform == "linux" else "linux"
    requires = f"kernels; sys_platform == '{elsewhere}'", "colours; os_name == 'nt'"
    wheel(desk.public.folder, "tensors", requires=requires)
    wheel(desk.public.folder, "kernels", requires=("runtime",))
    for name in "runtime", "colours":
        wheel(desk.public.folder, name)
    environment(desk, "tensors")
    found = choose.choose(choose.Wanted(desk.write("job.py"), Header(exists=False), loads_any=True))
    conditions = {package.name: package.condition for package in found.packages}
    only_there = f" ; sys_platform == '{elsewhere}'"
    assert conditions == {"tensors": "", "kernels": only_there, "runtime": only_there}


def test_package_that_only_a_mac_requires_and_can_install_goes_only_to_macs(desk):
    wheel(desk.public.folder, "notifier", requires=("cocoa; sys_platform == 'darwin'",))
    wheel(desk.public.folder, "cocoa", requires=("objc", "portable"))
    for name in "objc", "portable":
        wheel(desk.public.folder, name)
    environment(desk, "notifier", "cocoa")
    installed = Installed(projects.environments(projects.find(desk.write("job.py").parent))[0])
    tags = dict.fromkeys(installed.distributions, "any") | {"objc": "macosx_11_0_arm64"}
    public = {
        name: Package({"name": name, "wheels": [{"url": f"{name}-1.0-py3-none-{tag}.whl"}]})
        for name, tag in tags.items()
    }
    limited = {each.name: each.condition for each in installed._with_mac_markers(public)}
    assert limited == dict.fromkeys(tags, "") | {"objc": " ; sys_platform == 'darwin'"}


def test_shell_gets_the_environment_on_the_path_unless_the_project_has_a_lock(desk, monkeypatch):
    def packages():
        script, header = desk.write("job.py"), Header(exists=False)
        wanted = choose.Wanted(script, header, loads_any=True, is_shell=True)
        return [package.pin for package in choose.choose(wanted).packages]

    environment(desk, "tool==2.0", name="../elsewhere")
    monkeypatch.setenv("PATH", str(desk.folder.parent / "elsewhere/bin"), prepend=os.pathsep)
    monkeypatch.setenv("VIRTUAL_ENV", "")
    assert packages() == []
    monkeypatch.delenv("VIRTUAL_ENV")
    assert packages() == ["tool==2.0"]
    locked(desk, "acme")
    assert packages() == ["acme==1.0"]
