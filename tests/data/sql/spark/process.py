"""Runs a Python that has PySpark, which is too large for the tests' own environment."""

import os
import shutil
import subprocess
import sys

import pytest
from uv import find_uv_bin

TIMEOUT_S = 1200


def run_with_pyspark(*arguments: str) -> None:
    if not shutil.which("java"):
        pytest.skip("needs java")
    environment = ["--no-project", "--python", sys.executable, "--with", "pyspark==4.3.0"]
    command = [find_uv_bin(), "run", *environment, "python", *arguments]
    # Java opens files with other names than ASCII only in such a locale.
    variables = os.environ | {"LC_ALL": "C.UTF-8", "SPARK_LOCAL_IP": "127.0.0.1"}
    subprocess.run(command, env=variables, check=True, timeout=TIMEOUT_S)
