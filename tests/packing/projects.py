"""Makes environments and editable installs as pip would, but without a build tool or an index."""

from __future__ import annotations

import json
import venv
from pathlib import Path


def environment(prefix: Path) -> Path:
    """Create an empty virtual environment, and return its site-packages folder."""
    venv.create(prefix, symlinks=True)
    return next(prefix.glob("lib/python*/site-packages"))


def install_editable(site: Path, root: Path, metadata: str = "", renamed: str = "") -> None:
    """Install the project "lab-tool" 1.2, whose package `labtool` lies in `root` or its `src`.

    If `renamed` is given, the package lies in that folder, and an import hook finds it.
    """
    info = site / "lab_tool-1.2.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Name: lab-tool\nVersion: 1.2\n{metadata}")
    (info / "entry_points.txt").write_text("[lab.plugins]\ndouble = labtool.plugin:double\n")
    origin = {"url": root.as_uri(), "dir_info": {"editable": True}}
    (info / "direct_url.json").write_text(json.dumps(origin))
    line = str(root / "src" if (root / "src").exists() else root)
    if renamed:
        line = "import lab_finder"
        (site / "lab_finder.py").write_text(f"""\
import importlib.util, sys
class Finder:
    def find_spec(name, path=None, target=None):
        if name == "labtool":
            return importlib.util.spec_from_file_location(name, "{root / renamed}/__init__.py")
sys.meta_path.append(Finder)
""")
    (site / "lab_tool.pth").write_text(line + "\n")
