"""Gives a shell job a private, writable layer of packages above those of its job.

Jobs with the same lock share one read-only environment, so nothing can be installed there. The
*layer* is a virtual environment of the shell's own, which imports the job's packages through a
`.pth` file. It is the shell's `python` from the start, so a running Python finds whatever is added.
It lies outside the working folder, and so is neither output nor part of a snapshot.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import venv
from pathlib import Path
from typing import TYPE_CHECKING, Final

from grid.ipc import terminal
from grid.ipc.channel import Channel

if TYPE_CHECKING:
    from importlib import metadata


PYTHON_SHEBANG: Final = re.compile(rb"#!(/bin/sh\n'''exec'.*python.*\n' ?'''|.*python).*\n")
"""Matches the lines by which an installer has tied a script to an environment's Python."""
SHEBANG_BYTES_MAX: Final = 127
"""Linux before 5.1 cuts off a longer first line."""
HEAD_BYTES: Final = 1024
SITES: Final = "lib/*/site-packages"


class Layer:
    """The layer of one shell. The constructor creates it in `scratch_folder`.

    It raises CalledProcessError if the Python has no module `venv`, as conda's Python 2 doesn't.
    """

    def __init__(self, scratch_folder: str) -> None:
        self.base_python = os.environ.get("GRID_CONDA_PYTHON", sys.executable)
        self.prefix = Path(tempfile.mkdtemp(prefix="shell-", dir=scratch_folder), "shell")
        self.python = str(self.prefix / "bin/python")
        if self.base_python == sys.executable:
            venv.create(self.prefix, symlinks=True)
        else:
            create = [self.base_python, "-I", "-m", "venv", "--without-pip", str(self.prefix)]
            subprocess.run(create, check=True, stdin=subprocess.DEVNULL, capture_output=True)
        [self._site] = self.prefix.glob(SITES)
        self._sites = [str(self._site)]
        installers = self.prefix / "installers"
        installers.mkdir()
        shutil.copyfile(Path(__file__).with_name("installers.py"), installers / "pip.py")
        for name in "pip", "pip3", self._site.parent.name.replace("python", "pip"):
            self._write_script(name, self.python, "-m", "pip")
        self._write_script("uv", self.python, str(installers / "pip.py"), "--as-uv")
        base = Path(self.base_python).parents[1]
        is_conda = os.environ.get("CONDA_PREFIX") == str(base)
        # A job without packages has the machine's Python, whose packages are not the job's.
        if is_conda or (base / "pyvenv.cfg").exists():
            self._sites.append(str(base / self._site.relative_to(self.prefix)))
            self._adopt_programs(base, is_conda=is_conda)
            # Programs look for their data below `sys.prefix`. Most of conda's is not Python's.
            self._copy_data(base, "jupyter" if is_conda else "")
        # Unlike a plain path, `addsitedir` also processes the folder's own .pth files.
        lines = [f"import site; site.addsitedir({each!a})\n" for each in self._sites[1:]]
        (self._site / "_grid_job.pth").write_text("".join([f"{installers}\n", *lines]))

    def _adopt_programs(self, base: Path, *, is_conda: bool) -> None:
        """Have the job's programs, such as pytest and jupyter, run in the layer's Python.

        Scripts are copied, because some start others that they find by their own path, as `jupyter`
        does. A script that belongs elsewhere runs from there, so that it finds its files. That is a
        link, or one of conda's that is no entry point and may need any part of that environment.
        """
        packages = self._packages().values() if is_conda else ()
        entry_points = {point.name for package in packages for point in package.entry_points}
        for program in filter(Path.is_file, (base / "bin").iterdir()):
            copy = self.prefix / "bin" / program.name
            # Writing to one of the links to Python would change the machine's own file.
            if os.path.lexists(copy):
                continue
            with program.open("rb") as file:
                head = file.read(HEAD_BYTES)
            shebang = PYTHON_SHEBANG.match(head)
            can_move = not program.is_symlink() and (not is_conda or program.name in entry_points)
            if shebang and can_move:
                copy.write_bytes(self._shebang() + program.read_bytes()[shebang.end() :])
                copy.chmod(0o755)
            elif shebang:
                self._write_script(program.name, self.python, str(program))
            elif can_move and b"\0" not in head:
                _copy(program, copy)
            elif not is_conda:
                # A binary may be large, and an installer could write through a link to it.
                self._write_script(program.name, str(program))

    def _shebang(self) -> bytes:
        """Return the lines with which a Python script starts in the layer's Python."""
        line = os.fsencode(f"#!{self.python}\n")
        if len(line) <= SHEBANG_BYTES_MAX and len(line.split()) == 1:
            return line
        # To Python, this command of sh is only a string.
        python = shlex.quote(self.python)
        return os.fsencode(f"#!/bin/sh\n'''exec' {python} \"$0\" \"$@\"\n' '''\n")

    def _write_script(self, name: str, *command: str) -> None:
        script = self.prefix / "bin" / name
        script.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        script.chmod(0o755)

    def _copy_data(self, base: Path, subfolder: str) -> None:
        for top in "etc", "include", "share":
            for file in filter(Path.is_file, (base / top / subfolder).rglob("*")):
                copy = self.prefix / file.relative_to(base)
                _copy(file, copy)
                if file.name == "kernel.json":
                    copy.write_text(
                        file.read_text().replace(f'"{base}/bin/', f'"{self.prefix}/bin/')
                    )

    def serve(self, channel: Channel) -> None:
        """Answer `ListPackages`, and then the `AddPackages` that follows. Raises ChannelClosed."""
        python = self._site.parent.name.removeprefix("python").rstrip("t")
        present = self._packages().items()
        versions = {name: package.version for name, package in present}
        extras = {
            name: [line for line in package.requires or () if "extra" in line.partition(";")[2]]
            for name, package in present
        }
        channel.send(terminal.Packages(python, versions, extras))
        request, _ = channel.receive()
        try:
            self._add(Path(request.environment))
        except OSError as error:
            channel.send(terminal.Exit(1), str(error).encode(errors="replace"))
        else:
            channel.send(terminal.Exit(0))

    def _packages(self) -> dict[str, metadata.Distribution]:
        """Return the packages that the shell imports, by their normalized names."""
        from importlib import metadata

        found = metadata.distributions(path=self._sites[::-1])
        return {_name(each): each for each in found if each.name}

    def _add(self, environment: Path) -> None:
        """Copy the packages that the shell lacks from a relocatable virtual environment."""
        from importlib import metadata

        present = self._packages()
        for package in metadata.distributions(path=[*map(str, environment.glob(SITES))]):
            if _name(package) not in present:
                # The metadata comes last, so that a package counts as present only if it is whole.
                for file in sorted(package.files or (), key=lambda each: each.name == "METADATA"):
                    _copy(Path(file.locate()), Path(os.path.normpath(self._site / file)))


def _name(package: metadata.Distribution) -> str:
    return re.sub(r"[-_.]+", "-", package.name).lower()


def _copy(source: Path, target: Path) -> None:
    """Make a writable copy of a read-only file."""
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)
    shutil.copyfile(source, target)
    target.chmod(source.stat().st_mode | 0o200)
