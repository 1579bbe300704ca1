"""Tests that a job gets all packages of its project's environment, and which are left out."""

import shlex
import tempfile
from pathlib import Path

import pytest

from grid.packing.commands.command import Command
from grid.packing.commands.pack import pack_command
from grid.packing.commands.programs import program_of
from grid.packing.packages import choose, optional
from tests.doubles.packages import wheel
from tests.packing.packages.test_projects import environment, locked
from tests.packing.test_pack import told

pytestmark = pytest.mark.slow

ALL = {"host", "named", "by_group", "by_prefix", "acme"}


def plugin(folder, name, group, **more):
    files = {f"{name}-1.0.dist-info/entry_points.txt": f"[{group}]\nit = {name}:it\n"}
    wheel(folder, name, files=files, **more)


@pytest.fixture
def site(desk, monkeypatch):
    folder = desk.public.folder
    for name in "host", "named":
        wheel(folder, name)
    plugin(folder, "by_group", "console_scripts", requires=("acme>=2",))
    plugin(folder, "by_prefix", "host.checks")
    monkeypatch.setenv("VIRTUAL_ENV", str(desk.folder.parent / "active"))
    return environment(desk, *ALL, name="../active")


def lock_of(desk, line, **options):
    command = Command(program_of(shlex.split(line)), None)
    staging = Path(tempfile.mkdtemp(dir=desk.folder.parent))
    return pack_command(command, {"name": "job"} | options, staging).lock


def edit(site, name):
    # The installed file is a hard link into uv's cache, which must keep the index's version.
    (site / name).unlink()
    (site / name).write_text("edited")


def test_every_kind_of_job_gets_the_same_packages(desk, site):
    assert desk.packages("import host").keys() == ALL
    lock = desk.last.lock
    assert desk.packages("import named", **{"as-is": True}).keys() == ALL
    desk.write("Makefile", "all: ; uv run it")
    desk.write("run.sh", "python3 -m host")
    for line in "python -m host", "it", "make", "sh run.sh", "python job.py":
        assert lock_of(desk, line) == lock, line
    assert lock_of(desk, "gzip job.py") is None


@pytest.mark.parametrize(
    "text",
    [
        "try: import named\nexcept ImportError: pass",
        "import importlib, sys\nimportlib.import_module(sys.argv[1])",
        "import subprocess\nsubprocess.run(['it'])",
    ],
)
def test_script_that_loads_a_package_in_another_way_gets_them_too(desk, site, text):
    assert desk.packages(text).keys() == ALL


def test_script_with_only_the_standard_library_installs_nothing(desk, site):
    assert desk.packages("import grid, subprocess\nsubprocess.run('ls')  # it") == {}


@pytest.mark.parametrize(
    "options",
    [{"header": 'dependencies = ["host"]'}, {"with_": ["host"]}, {"requirements": ["few.txt"]}],
)
def test_declared_packages_decide(desk, site, options):
    desk.write("few.txt", "host")
    assert desk.packages("import host", **options).keys() == {"host"}


def test_installed_versions_win_over_the_projects_files(desk, site):
    desk.write("requirements.txt", "acme==1.0")
    assert desk.packages("import acme")["acme"] == "public 2.0"
    locked(desk, "acme")
    assert desk.packages("import acme")["acme"] == "public 2.0"


def test_condas_base_is_chosen_from_by_imports(desk, site, monkeypatch):
    for name in "conda-meta", "condabin":
        (desk.folder.parent / "active" / name).mkdir()
    monkeypatch.setenv("CONDA_PREFIX", str(desk.folder.parent / "active"))
    monkeypatch.setenv("VIRTUAL_ENV", "")
    desk.write("requirements.txt", "acme==1.0")
    assert desk.packages("import acme") == {"acme": "public 2.0"}
    assert desk.packages("import host", **{"as-is": True}).keys() == {"host", "by_prefix"}
    assert lock_of(desk, "python -m named").count("==") == 1


def test_lock_gives_its_default_groups_without_unused_private_tools(desk):
    own = wheel(desk.folder / "wheels", "linter")
    more = '[dependency-groups]\ndev = ["tool", "linter"]\n[tool.uv.sources]\n'
    locked(desk, "acme", more=f'{more}linter = {{ path = "wheels/{own.name}" }}')
    assert desk.packages("import acme").keys() == {"acme", "tool"}
    lock = desk.last.lock
    assert lock_of(desk, "tool") == lock
    assert "linter" in lock_of(desk, "linter")


def test_private_package_is_sent_only_if_the_job_uses_it(desk, site):
    edit(site, "named.py")
    edit(site, "acme.py")
    assert desk.packages("import host  # named").keys() == {"host", "by_prefix"}
    assert desk.travelling == []
    assert "no equal wheels: acme, by-group and named." in " ".join(told(desk.last))
    desk.write("conf.yaml", "_target_: named.Model")
    desk.packages("import host, by_group\nopen('conf.yaml')")
    assert desk.travelling == ["acme", "named"]


def test_very_large_package_is_left_out_unless_the_job_uses_it(desk, site, monkeypatch):
    sizes = {"acme": optional.LARGE_BYTES + 1}
    monkeypatch.setattr(
        optional.Installed, "size", lambda _, names: sum(sizes.get(name, 0) for name in names)
    )
    assert desk.packages("import host").keys() == ALL - {"acme", "by_group"}
    assert "their size: acme and by-group." in " ".join(told(desk.last))
    assert desk.packages("import by_group").keys() == ALL


@pytest.mark.parametrize("engine", ["host_cuda", "backend"])
def test_large_plugin_or_extra_of_a_used_package_is_kept(desk, monkeypatch, engine):
    folder = desk.public.folder
    wheel(folder, "host", requires=('backend; extra == "gpu"',))
    wheel(folder, engine)
    wheel(folder, "unrelated")
    monkeypatch.setenv("VIRTUAL_ENV", str(desk.folder.parent / "active"))
    environment(desk, "host", engine, "unrelated", name="../active")
    monkeypatch.setattr(
        optional.Installed,
        "size",
        lambda _, names: 2 * optional.LARGE_BYTES * len({*names} - {"host"}),
    )
    assert desk.packages("import host").keys() == {"host", engine}


def test_compiled_package_is_limited_to_the_platforms_of_its_wheels():
    def condition(*tags):
        wheels = [{"url": f"https://example.org/linux_a/a-1-cp311-cp311-{tag}.whl"} for tag in tags]
        package = optional.Package({"name": "a", "wheels": wheels})
        return optional.only_where_built([package], ["a"])[0].condition

    linux = "manylinux_2_17_x86_64.manylinux2014_x86_64"
    assert condition(linux, "win_amd64") == (
        " ; (sys_platform == 'linux' and platform_machine == 'x86_64')"
    )
    assert condition(linux, "any") == ""
    assert condition(linux, "macosx_10_9_universal2", "manylinux_2_28_aarch64") == ""


def test_large_environment_is_announced(desk, site, monkeypatch):
    monkeypatch.setattr(choose, "WHOLE_BYTES_WARN", -1)
    desk.packages("import host")
    (note,) = told(desk.last)
    assert note.startswith("each machine installs 5 packages of")
    assert note.endswith("add -r FILE")
