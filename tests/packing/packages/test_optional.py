"""Tests the plug-ins and optional imports that a job with `--as-is` gets."""

import pytest

from grid.packing.packages import choose, optional
from tests.doubles.packages import wheel
from tests.packing.packages.test_projects import environment, locked
from tests.packing.test_pack import told

pytestmark = pytest.mark.slow

AS_IS = {"as-is": True}
HOST = """
try:
    import tried
except ImportError:
    tried = None
import_module("named.part"), entry_points(group="lab.formats")
def test():
    import pytest
"""
FOUND = {"host", "tried", "deeper", "named", "by_group", "by_prefix", "host_extras", "acme"}


def plugin(folder, name, group, **more):
    files = {f"{name}-1.0.dist-info/entry_points.txt": f"[{group}]\nit = {name}:it\n"}
    wheel(folder, name, files=files, **more)


@pytest.fixture
def site(desk, monkeypatch):
    folder = desk.public.folder
    wheel(folder, "host", HOST, files={"host/tests/test_a.py": "import unrelated"})
    wheel(folder, "tried", "try:\n    from deeper import a\nfinally:\n    import unrelated")
    for name in ("deeper", "named", "host_extras", "unrelated", "pytest"):
        wheel(folder, name)
    plugin(folder, "by_group", "lab.formats", requires=("acme>=2",))
    plugin(folder, "by_prefix", "host.checks")
    plugin(folder, "stranger", "other.checks", requires=("host",))
    monkeypatch.setenv("VIRTUAL_ENV", str(desk.folder.parent / "active"))
    return environment(desk, *FOUND, "unrelated", "stranger", "pytest", name="../active")


def test_script_gets_what_its_libraries_may_look_for(desk, site):
    assert desk.packages("import host").keys() == {"host"}
    for _ in ("read", "cached"):
        assert desk.packages("import host", **AS_IS).keys() == FOUND
        assert not [note for note in told(desk.last) if "left out" in note]


def test_script_gets_what_it_may_look_for_itself(desk, site):
    assert desk.packages("import os", **AS_IS) == {}
    text = "try: import named\nexcept ImportError: pass\nBACKEND = 'tried.fast'"
    assert desk.packages(text, **AS_IS).keys() == {"named", "tried", "deeper"}


def test_requirements_file_of_the_project_gets_additions_that_fit(desk, site):
    desk.write("requirements.txt", "host\nacme==1.0")
    found = desk.packages("import host", **AS_IS)
    assert (found.keys(), found["acme"]) == (FOUND - {"by_group"}, "public 1.0")
    assert "conflict with the project's versions: by-group." in " ".join(told(desk.last))


@pytest.mark.parametrize("way", ["header", "lock", "-r"])
def test_declared_packages_decide_and_missing_plugins_are_named(desk, site, way):
    options = dict(AS_IS)
    if way == "header":
        options["header"] = 'dependencies = ["host"]'
    elif way == "lock":
        locked(desk, "host")
    else:
        options["requirements"] = [str(desk.write("few.txt", "host"))]
    assert desk.packages("import host", **options).keys() == {"host"}
    assert "declared packages: by-group, by-prefix and host-extras." in " ".join(told(desk.last))


def test_optional_import_of_the_script_comes_from_the_lock(desk, site):
    locked(desk, "acme")
    text = "try: import acme, tried\nexcept ImportError: pass"
    assert desk.packages(text, **AS_IS) == {"acme": "public 1.0"}


def test_package_that_differs_from_the_index_is_named_and_never_sent(desk, site):
    assert "deeper" in desk.packages("import host", **AS_IS)
    for name in ("deeper.py", "acme.py"):
        # The installed file is a hard link into uv's cache, which must keep the index's version.
        (site / name).unlink()
        (site / name).write_text("edited")
    assert desk.packages("import host", **AS_IS).keys() == FOUND - {"deeper", "acme", "by_group"}
    assert desk.travelling == []
    assert "no equal wheels: by-group and deeper." in " ".join(told(desk.last))


def test_very_large_optional_import_is_named_but_a_plugin_goes(desk, site, monkeypatch):
    monkeypatch.setattr(optional, "LARGE_BYTES", -1)
    assert desk.packages("import host", **AS_IS).keys() == FOUND - {"tried", "deeper", "named"}
    assert "their size: named and tried." in " ".join(told(desk.last))


def test_large_additions_are_announced_with_a_way_to_do_without(desk, site, monkeypatch):
    sizes = {"host": 10**9, "named": 60_000_000, "deeper": 30_000_000, "acme": 10_000_000}
    monkeypatch.setattr(
        optional.Installed, "size", lambda _, names: sum(sizes.get(name, 0) for name in names)
    )
    desk.packages("import host", **AS_IS)
    assert not [note for note in told(desk.last) if "optional" in note]
    sizes["tried"] = 1
    assert desk.packages("import host", **AS_IS).keys() == FOUND
    (note,) = [note for note in told(desk.last) if "optional" in note]
    assert "95.4 MiB" in note
    assert "named, deeper, acme and 4 more" in note
    assert note.endswith("add -r /dev/null")
    assert desk.packages("import host", requirements=["/dev/null"], **AS_IS).keys() == {"host"}


def test_compiled_package_is_limited_to_the_platforms_of_its_wheels():
    tags = "manylinux_2_17_x86_64.manylinux2014_x86_64", "macosx_10_9_universal2", "win_amd64"
    wheels = [{"url": f"https://example.org/linux_a/a-1-cp311-cp311-{tag}.whl"} for tag in tags]
    package = optional.Package({"name": "a", "wheels": wheels})
    assert optional._only_where_built(package).condition == (
        " ; (sys_platform == 'darwin') or (sys_platform == 'linux' and platform_machine == 'x86_64')"
    )
    wheels.append({"name": "a-1-py3-none-any.whl"})
    assert optional._only_where_built(package).condition == ""


def test_large_whole_environment_is_announced(desk, site, monkeypatch):
    monkeypatch.setattr(choose, "WHOLE_BYTES_WARN", 0)
    header = choose.Header(exists=False)
    wanted = choose.Wanted(desk.folder / "run.sh", header, AS_IS, whole_environment=True)
    (note,) = choose.choose(wanted).notes
    assert note.startswith("each machine installs all 11 packages of")
    assert note.endswith("add -r FILE")
