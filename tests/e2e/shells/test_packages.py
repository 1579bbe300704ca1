"""A shell job has a layer of packages of its own, which --with, pip and uv add to."""

from __future__ import annotations

import pytest

from tests.doubles.packages import wheel
from tests.e2e.shells.desks import Desk, Shell, piped

pytestmark = pytest.mark.slow

TOOL = """
import importlib, sys
def main():
    print("found", importlib.import_module(sys.argv[1]).VALUE)
"""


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
