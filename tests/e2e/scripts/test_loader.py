"""Variables that the loader or the interpreter reads at start reach every process of a job."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from cli.peer_process.service import unit_text
from grid.peer.home import Home
from grid.platform import loader
from tests.compiler import compile_c
from tests.e2e.grids import NO_PACKAGES, Grid, runs
from tests.program import PROGRAM

pytestmark = pytest.mark.slow


def test_tasks_start_with_the_variables_that_the_script_started_with(grid: Grid) -> None:
    home = grid.home()
    for folder, number in (("first", 1), ("second", 2)):
        compile_c(
            home.folder / folder / "libcore.so",
            f"int core(void) {{ return {number}; }}",
            "-shared",
            "-fPIC",
        )
    preloaded = """
        #include <stdlib.h>
        int setting;
        __attribute__((constructor)) static void start(void) { setting = atoi(getenv("SETTING") ?: "0"); }
    """
    compile_c(home.folder / "libpre.so", preloaded, "-shared", "-fPIC")
    script = """
import ctypes, os, sys, grid
def look():
    setting = ctypes.c_int.in_dll(ctypes.CDLL(None), "setting").value
    return ctypes.CDLL("libcore.so").core(), setting, sys.flags.int_max_str_digits, os.environ["LD_LIBRARY_PATH"], hash("a")
os.environ["LD_LIBRARY_PATH"] = "second"  # for programs that it runs; its own loader doesn't notice
print(grid.submit(look).result() == look(), look()[:4])
"""
    variables = {"LD_LIBRARY_PATH": "first", "LD_PRELOAD": "./libpre.so", "SETTING": "7"}
    variables |= {"PYTHONINTMAXSTRDIGITS": "5000", "PYTHONHASHSEED": "42"}
    runs(
        home._command([sys.executable, home.script(script)], **variables).finish(),
        "True (1, 7, 5000, 'second')\n",
    )


def test_service_has_the_library_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        loader, "started_with", lambda: {loader.LIBRARY_PATH: "/opt/a b/$LIB::relative:/opt/5%"}
    )
    assert f'\nEnvironment="{loader.LIBRARY_PATH}=/opt/a b/$LIB:/opt/5%%"\n' in unit_text(
        Home.open(tmp_path)
    )


@pytest.fixture(scope="module")
def module_python(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, dict[str, str]]:
    """Return a Python that starts only with LD_LIBRARY_PATH, as after `module load`, and its
    variables.
    """
    library = Path(sysconfig.get_config_var("LIBDIR"), sysconfig.get_config_var("INSTSONAME"))
    if not sysconfig.get_config_var("Py_ENABLE_SHARED") or not library.exists():
        pytest.skip("this Python has no shared library")
    root, version = tmp_path_factory.mktemp("module"), sysconfig.get_python_version()
    # The copy gets another name, so that the loader can't take the system's instead.
    name = library.name.replace("python", "moduld")
    for folder in ("libraries", "python/lib", "wheels"):
        (root / folder).mkdir(parents=True)
    (root / "libraries" / name).write_bytes(
        library.read_bytes().replace(library.name.encode(), name.encode())
    )
    (root / f"python/lib/python{version}").symlink_to(sysconfig.get_path("stdlib"))
    main = "int Py_BytesMain(int, char**); int main(int count, char **words) { return Py_BytesMain(count, words); }"
    compile_c(base := root / f"python/bin/python{version}", main, str(root / "libraries" / name))
    assert subprocess.run([base, "-V"], env={}, capture_output=True, check=False).returncode

    variables = {
        "LD_LIBRARY_PATH": str(root / "libraries"),
        "UV_FIND_LINKS": str(root / "wheels"),
        "UV_OFFLINE": "1",
    }
    variables |= {"XDG_CACHE_HOME": str(root / "cache"), "GRID_SHARE": ""}
    subprocess.run([base, "-m", "venv", "--without-pip", root / "env"], env=variables, check=True)
    (root / "env/bin/uv").symlink_to(Path(sys.executable).with_name("uv"))
    own = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    (root / f"env/lib/python{version}/site-packages/own.pth").write_text(own)
    with zipfile.ZipFile(root / "wheels/answer-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("answer.py", "VALUE = 42\n")
        wheel.writestr(
            "answer-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: answer\nVersion: 1\n"
        )
        wheel.writestr(
            "answer-1.dist-info/WHEEL",
            "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        )
        wheel.writestr("answer-1.dist-info/RECORD", "")
    return str(root / "env/bin/python"), variables


PLAIN = """
import subprocess, sys, grid
print(grid.submit(lambda: subprocess.check_output([sys.executable, "-c", "print(42)"], text=True).strip()).result())
"""
WITH_PACKAGE = """# /// script
# dependencies = ["answer"]
# ///
import answer, grid
print(grid.submit(lambda: answer.VALUE).result())
"""
CONNECTED = NO_PACKAGES + "import grid; grid.connect()" + PLAIN


def test_python_that_needs_a_library_path_runs_scripts(grid: Grid, module_python) -> None:
    (python, variables), home = module_python, grid.home()
    forgetful = "import os; del os.environ['LD_LIBRARY_PATH']; import grid; print(grid.submit(abs, -42).result())"
    runs(home._command([python, home.script(forgetful)], **variables).finish(), "42\n")
    runs(
        home._command(
            [python, *PROGRAM[1:], "run", home.script(WITH_PACKAGE)], **variables
        ).finish(),
        "42\n",
    )


@pytest.mark.parametrize("sandbox", ["", "off"])
def test_python_that_needs_a_library_path_runs_a_peer(
    grid: Grid, module_python, monkeypatch, sandbox: str
) -> None:
    python, variables = module_python
    monkeypatch.setattr("tests.e2e.grids.PROGRAM", [python, *PROGRAM[1:]])
    sandbox = sandbox or os.environ.get("GRID_SANDBOX", "")
    grid.wrapper = [
        "env",
        f"GRID_SANDBOX={sandbox}",
        *(f"{name}={value}" for name, value in variables.items()),
    ]
    peer = grid.found()
    for script in (PLAIN, WITH_PACKAGE):
        runs(peer("submit", peer.script(script), **variables), "42\n")


def test_connected_python_needs_a_library_path_that_the_peer_lacks(
    grid: Grid, module_python
) -> None:
    python, variables = module_python
    grid.wrapper = ["env", "GRID_SHARE="]
    peer = grid.found()
    runs(peer._command([python, peer.script(CONNECTED)], **variables).finish(), "42\n")
