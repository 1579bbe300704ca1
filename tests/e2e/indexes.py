"""Installs real tools from a package index, and skips the test if no index has them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from uv import find_uv_bin

from tests import PATIENCE_S


def needs_packages(*requirements: str) -> None:
    """Skip the test unless an index offers these packages, which its jobs will install."""
    _install("--dry-run", "--no-deps", "--reinstall", *requirements)


def python_with(folder: Path, *requirements: str) -> Path:
    """Create an environment with these packages in `folder`, and return its Python."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    python = folder / "bin/python"
    _install(*requirements, python=python)
    return python


def _install(*words: str, python: Path = Path(sys.executable)) -> None:
    command = [find_uv_bin(), "pip", "install", "--python", python, *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    if done.returncode:
        pytest.skip(f"it needs a package index: {done.stderr.strip()}")
