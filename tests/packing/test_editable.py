"""The files of an ordinary wheel are traced back to the project from which it was built."""

from __future__ import annotations

import time
from pathlib import Path

from grid.packing import editable
from grid.packing.packages import wheels


def write(root: Path, texts: dict[str, str]) -> Path:
    for name, text in texts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def test_only_generated_files_come_from_the_wheel(tmp_path: Path) -> None:
    shared = {"lab/__init__.py": "", "lab/fit.py": "import solo", "solo.py": "A = 1"}
    built = {"lab/_version.py": "V = '1.0'", "lab/_fast.so": "code", "made/__init__.py": ""}
    removed = {"lab/gone.py": "", "alone.py": ""}
    root = write(tmp_path / "lab", shared | {"lab/_version.py": "V = ask_git()"})
    write(root / "tests", {"__init__.py": "", "solo.py": "A = 2"})
    write(root / "build/lib", shared | removed)
    wheel = write(tmp_path / "wheel", shared | built | removed)
    files = wheels.files_in(wheel)

    places = editable._places(files, root)
    own_files = editable._take_out(files, places, editable._leftovers(root, time.time() + 1))

    assert places == {Path("lab"): root / "lab", Path("solo.py"): root / "solo.py"}
    assert own_files == {root / name: root / name for name in shared} | {
        root / name: wheel / name for name in ("lab/_version.py", "lab/_fast.so")
    }
    assert [*files] == ["made/__init__.py"]
