"""Tests the comparison of an installed package with its description in a lock."""

import contextlib
from importlib.metadata import Distribution

import pytest

from grid.worker.processes import namesakes
from grid.worker.processes.tools import EnvironmentFailed

MODULES = {f"acme/m{number}.py": f"sha256={number}" for number in range(40)}


def install(venv, tag, files):
    info = venv / "lib/python3.15/site-packages/acme-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: acme\nVersion: 1.0\n")
    (info / "WHEEL").write_text(f"Tag: {tag}\n")
    (info / "RECORD").write_text("".join(f"{path},{hash_},1\n" for path, hash_ in files.items()))
    return Distribution.at(info)


@pytest.mark.parametrize(
    ("tag", "files", "is_same"),
    [
        ("linux", MODULES | {"../../../bin/acme.py": "sha256=x", "acme/m0.pyc": ""}, True),
        ("linux", MODULES | {"acme/m7.py": "sha256=patched"}, False),
        ("linux", MODULES | {"acme/fast.so": "sha256=x"}, False),
        ("mac", MODULES | {"acme/m7.py": "sha256=mac", "acme/fast.so": "sha256=x"}, True),
        ("mac", dict.fromkeys(MODULES, "sha256=stranger"), False),
    ],
)
def test_only_another_platform_may_have_a_few_other_files(tmp_path, tag, files, is_same):
    lock = namesakes.comment("acme", install(tmp_path / "owner", "linux", MODULES))
    install(tmp_path / "helper", tag, files)
    with contextlib.nullcontext() if is_same else pytest.raises(EnvironmentFailed, match="acme"):
        namesakes.check(lock, tmp_path / "helper")
