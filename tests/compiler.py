"""Compiles C code for tests. A test that needs a compiler is skipped if there is none."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest


def compile_c(target: Path, source: str, *options: str) -> None:
    if not shutil.which("gcc"):
        pytest.skip("there is no C compiler")
    target.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(
        ["gcc", "-x", "c", "-", "-x", "none", "-o", target, *options],
        input=source,
        text=True,
        check=True,
    )


def compile_library(target: Path, source: str, *options: str) -> None:
    compile_c(target, source, "-shared", "-fPIC", *options)
