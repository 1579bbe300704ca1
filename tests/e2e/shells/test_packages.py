"""A shell job has a layer of packages of its own, which --with, pip and uv add to."""

from __future__ import annotations

import tarfile

import pytest

from grid.worker.sandbox.probe import probe
from tests.doubles.packages import wheel
from tests.e2e.grids import Grid
from tests.e2e.shells.desks import Desk, Shell, desk_in, piped
from tests.e2e.shells.test_editable import write_workspace
from tests.e2e.shells.test_ports import free_port

pytestmark = pytest.mark.slow

TOOL = """
import importlib, sys
def main():
    print("found", importlib.import_module(sys.argv[1]).VALUE)
"""
STARTS_SIBLING = """#!python
import os, sys
import gridnames
sibling = os.path.join(os.path.dirname(os.path.realpath(__file__)), gridnames.SIBLING)
os.execv(sibling, [sibling, *sys.argv[1:]])
"""
RUNS_CELL = """
import json, sys, urllib.request
from jupyter_client import BlockingKernelClient, find_connection_file

port, cell = sys.argv[1:]
url = f"http://127.0.0.1:{port}/api/kernels?token=secret"
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
[kernel] = json.load(opener.open(url)) or [json.load(opener.open(url, b"{}"))]
client = BlockingKernelClient(connection_file=find_connection_file(f"kernel-{kernel['id']}.json"))
client.load_connection_file()
client.start_channels(hb=False)  # A kernel that is still starting would be taken for dead.
client.wait_for_ready()
client.execute_interactive(cell)
"""
"""Runs a cell in the only kernel of a Jupyter server, which starts one if it has none."""


def tool(folder, name: str) -> str:
    """Return the wheel of a package whose program prints `VALUE` of the module that it is given."""
    scripts = f"[console_scripts]\n{name} = {name}:main\n"
    return str(wheel(folder, name, TOOL, files={f"{name}-1.0.dist-info/entry_points.txt": scripts}))


def said(desk: Desk, job: str, line: str) -> str:
    done = piped(desk.laptop, job, "--", "sh", "-c", f"exec 2>&1; {line}")
    return done.stdout.decode() + done.stderr.decode()


def test_packages_reach_a_running_python_and_no_other_job(desk: Desk, tmp_path_factory) -> None:
    laptop, wheels = desk.laptop, tmp_path_factory.mktemp("wheels")
    base = tool(wheels, "gridbase")
    late = wheel(wheels, "gridlate", "VALUE = 41", requires=("gridbase",))
    for name in "bypip", "byuv":
        wheel(laptop.folder, name, f"VALUE = {name!r}", requires=("gridbase",))
    (laptop.folder / "pyproject.toml").write_text(
        '[project]\nname = "lab"\nversion = "1"\ndependencies = []\n'
    )
    with Shell(laptop, "shell", "--with", base, "--file", "*.whl", "--", "python") as shell:
        job = shell.job
        shell.see(">>>")
        added = laptop("shell", job, "--with", str(late), "--with", tool(wheels, "gridnew"))
        assert added.status == 0, added.err
        shell.press("import gridlate; gridlate.VALUE + 1\r")
        shell.see("^42$")
        refused = laptop("shell", job, "--with", str(wheel(wheels, "gridbase", version="2.0")))
        assert refused.status
        assert "has gridbase 1.0" in refused.err
        text = said(
            desk,
            job,
            "gridnew gridlate; pip install --no-index bypip*.whl; "
            "uv pip install --no-index byuv*.whl; "
            "gridbase bypip; uv run gridbase byuv; ls -a; python -m venv --without-pip .venv",
        )
        for value in "41", "bypip", "byuv":
            assert f"found {value}\n" in text, text
        assert ".venv" not in text
        shell.press("exit()\r")
        assert shell.finish() == 0, shell.text
        assert "the environment .venv stays behind" in shell.text
    assert not [*laptop.folder.glob("grid-*"), *laptop.folder.glob(".venv")]
    others = "import importlib.util as u; print(*map(u.find_spec, ['gridlate', 'bypip', 'byuv']))"
    other = piped(laptop, "--with", base, "--", "python", "-c", others)
    assert other.stdout == b"None None None\n", other.stderr


def test_a_retry_has_the_added_packages_and_pip_names_the_line(
    desk: Desk, tmp_path_factory
) -> None:
    laptop = desk.laptop
    late = wheel(tmp_path_factory.mktemp("wheels"), "gridlate", "VALUE = 41")
    with Shell(laptop, "shell") as shell:
        job = shell.ready().job
        assert laptop("shell", job, "--with", str(late)).status == 0
        if not desk.station.trusts_all:
            tools = "pip", "python -m pip", "uv pip"
            text = said(desk, job, "; ".join(f"{each} install gridabsent" for each in tools))
            assert text.count(f"grid shell {job} --with PACKAGE") == len(tools), text
        assert laptop("cancel", job).status == 0
        shell.finish()
    with Shell(laptop, "retry", job) as shell:
        assert "42" in shell.ready().run("python -c 'import gridlate as g; print(g.VALUE + 1)'")
        shell.press("exit\r")
        assert shell.finish() == 0


def test_a_program_that_is_started_by_its_sibling_has_the_layer(
    desk: Desk, tmp_path_factory
) -> None:
    wheels = tmp_path_factory.mktemp("wheels")
    scripts = {"gridfirst": STARTS_SIBLING, "gridnames.py": "SIBLING = 'gridbase'"}
    files = {f"gridfirst-1.0.data/scripts/{name}": text for name, text in scripts.items()}
    first = wheel(wheels, "gridfirst", files=files)
    wheel(desk.laptop.folder, "gridlate", "VALUE = 41")
    options = "--with", str(first), "--with", tool(wheels, "gridbase"), "--file", "*.whl"
    line = "pip install -q --no-index gridlate*.whl; gridfirst gridlate"
    done = piped(desk.laptop, *options, "--", "sh", "-c", line)
    assert done.stdout == b"found 41\n", done.stderr


def test_a_repository_that_is_made_in_a_shell_comes_home_as_an_archive(desk: Desk) -> None:
    line = "git init -q; git init -q inner; echo kept > inner/notes.txt"
    done = piped(desk.laptop, "--", "sh", "-c", line)
    assert done.returncode == 0, done.stderr
    for name in ".git.tar", "inner/.git.tar":
        assert done.stderr.count(f"comes as {name}".encode()) == 1, done.stderr
        with tarfile.open(desk.laptop.folder / name) as archive:
            assert ".git/HEAD" in archive.getnames()
    assert (desk.laptop.folder / "inner/notes.txt").read_text() == "kept\n"
    assert not [*desk.laptop.folder.rglob(".git")]


@pytest.mark.full
@pytest.mark.parametrize("place", ["sandbox", "network", "no-sandbox"])
def test_a_jupyter_kernel_has_the_layer_and_the_project(grid: Grid, place: str) -> None:
    """This needs the package index."""
    if place != "no-sandbox" and probe().why:
        pytest.skip(f"no sandbox here: {probe().why}")
    laptop = desk_in(grid, "--allow-network", has_sandbox=place != "no-sandbox").laptop
    port = free_port()
    write_workspace(laptop.folder)
    options = ["--with", "jupyterlab", *(["--network"] if place == "network" else [])]
    server = "jupyter", "lab", "--allow-root", f"--port={port}", "--IdentityProvider.token=secret"
    with Shell(laptop, "shell", *options, "--", *server) as shell:
        job = shell.job
        shell.see("is running at")

        def cell(text: str) -> str:
            done = piped(laptop, job, "--", "python", "-c", RUNS_CELL, str(port), text)
            return done.stdout.decode() + done.stderr.decode()

        assert "old old old" in cell("import importlib, lab; lab.main(); kept = 1000")
        source = laptop.folder / "src/lab/__init__.py"
        source.write_text(source.read_text().replace('"old"', '"saved"'))
        assert "saved old old" in cell("importlib.reload(lab).main()")

        added = laptop("shell", job, "--with", "humanize")
        assert added.status == 0, added.err
        assert "1,000" in cell("import humanize; print(humanize.intcomma(kept))")

        text = cell("%pip install inflection")
        if place != "sandbox":
            assert "tests" in cell("import inflection; print(inflection.pluralize('te' + 'st'))")
            other = piped(laptop, *options, "--", "python", "-c", "import inflection")
            assert b"No module named 'inflection'" in other.stderr
        else:
            assert f"grid shell {job} --with PACKAGE" in text, text
        assert laptop("cancel", job).status == 0
        shell.finish()
