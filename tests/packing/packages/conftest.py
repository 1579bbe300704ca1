"""Provides a user's folder, a public index and a company's index.

Every test package has one module, whose text says where it is from. The public index has `acme` 1.0
and 2.0, and `tool` 1.0 and 2.0. The company's index has an `acme` 1.0 of its own.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
import tempfile
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from grid.packing.pack import PackError, Submission, pack
from grid.packing.staging import Recipient
from grid.worker.processes import tools
from tests.doubles.packages import Index, serve, wheel
from tests.worker.packages.conftest import home, public

__all__ = ["home", "public"]


@dataclass
class Desk:
    folder: Path
    public: Index
    last: Submission | None = None

    def write(self, name, text=""):
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def project(self, *dependencies, more=""):
        head = f'[project]\nname = "lab"\nversion = "1"\ndependencies = {list(dependencies)}\n'
        self.write("pyproject.toml", f'{head}requires-python = ">=3.11"\n{more}\n')

    def uv(self, *words):
        words = [tools.uv_program(), *map(str, words), "--quiet"]
        subprocess.run(words, cwd=self.folder, check=True)

    def packages(self, text, header=None, script="job.py", peers_index=None, **options):
        """Pack a script, and return the text of each module that other machines would install.

        Like those machines, this looks only at the travelling wheels and the public index.
        """
        if header is not None:
            lines = "".join(f"# {line}\n" for line in header.splitlines())
            text = f"# /// script\n{lines}# ///\n{text}"
        staging = Path(tempfile.mkdtemp(dir=self.folder.parent))
        options = {name.rstrip("_"): value for name, value in options.items()}
        recipient = Recipient(peers_index=peers_index)
        self.last = pack(self.write(script, text), [], options, staging, recipient=recipient)
        allowed = re.findall(r"sha256:(\w+)", self.last.lock or "")
        found = {}
        for file in (*self.public.folder.glob("*.whl"), *map(Path, self.last.wheels)):
            if hashlib.sha256(file.read_bytes()).hexdigest() in allowed:
                name = file.name.partition("-")[0]
                with zipfile.ZipFile(file) as archive:
                    module = next(each for each in archive.namelist() if each.endswith(".py"))
                    found[name] = archive.read(module).decode()
        assert len(found) == len(re.findall(r"(?m)^\w[^;\n]*$", self.last.lock or "")), (
            self.last.lock
        )
        return found

    def refused(self, *words, **options):
        with pytest.raises(PackError) as caught:
            self.packages(*words, **options)
        assert "\n" not in str(caught.value)
        return caught.value

    @property
    def travelling(self):
        return [Path(each).name.partition("-")[0] for each in self.last.wheels]


@pytest.fixture
def desk(tmp_path, public, monkeypatch):
    for name in ("acme", "tool"):
        for version in ("1.0", "2.0"):
            wheel(public.folder, name, f"public {version}", version)
    for name in ("VIRTUAL_ENV", "CONDA_PREFIX"):
        monkeypatch.setenv(name, "")
    (tmp_path / "desk").mkdir()
    monkeypatch.chdir(tmp_path / "desk")
    return Desk(tmp_path / "desk", public)


@pytest.fixture
def company(tmp_path, home):
    with serve(tmp_path / "company") as index:
        wheel(index.folder, "acme", "company")
        yield index
