"""Lets a job import the user's own code from folders other than the script's.

On the user's machine, Python may find `src/mylib` through PYTHONPATH or an editable install. Other
machines have neither. This module therefore adds generated files to the job's tarball:

- a list of the folders to put on `sys.path`, which `grid.worker.child.import_path` reads;
- a forwarding package for each package whose folder has another name (see `RENAMED`);
- the metadata of the user's projects, for `importlib.metadata`;
- for commands, what `grid.worker.child.programs` needs to know of the user's environment.

The code itself keeps its position relative to the script, so paths built from `__file__` work.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Final

from grid.ipc.patterns import PROGRAMS
from grid.packing.auto_files import FileCollector
from grid.packing.imports import Imports
from grid.packing.tarball import FolderSnapshot
from grid.worker.child.import_path import DESCRIPTION

SITE: Final = ".grid/site"
"""The folder in the tarball for generated metadata and modules. It is on the job's import path."""
RENAMED: Final = """\
__path__ = [__import__("os").path.normpath({folder})]
if __import__("os").path.exists(__path__[0] + "/__init__.py"):
    __file__ = __path__[0] + "/__init__.py"
    __spec__ = __import__("importlib.util").util.spec_from_file_location(__name__, __file__)
    __loader__ = __spec__.loader
    exec(__loader__.get_code(__name__))
"""
"""The source of a package that turns itself into the package in another folder. It stands in for
the finder of an editable install that maps a name to a folder with a different name.
"""


def add(
    snapshot: FolderSnapshot,
    collector: FileCollector,
    found: Imports,
    staging: Path,
    in_place: bool = False,
) -> None:
    """Add the generated files to `snapshot`, the job's tarball. `found` has the script's imports.

    If the job works `in_place`, the names of the user's folders in `snapshot` are absolute paths.
    """
    # The text of each generated file, by its name in the tarball.
    texts = {}
    needs_import_path = bool(found.places or collector.module or in_place)
    if needs_import_path:
        folders = [snapshot.name(folder) for folder in found.path]
        texts[DESCRIPTION] = json.dumps({"path": [SITE, *folders], "module": collector.module})
    if found.programs:
        texts[PROGRAMS] = json.dumps(found.programs)
    for name, place in found.places:
        if name != place.name:
            relative = os.path.relpath(f"/{snapshot.name(place)}", f"/{SITE}/{name}/__init__.py")
            folder = repr(str(place)) if in_place else f"__file__ + {'/' + relative!r}"
            texts[f"{SITE}/{name}/__init__.py"] = RENAMED.format(folder=folder)
    # Without the list of folders, `SITE` is not on the path, so metadata goes beside the script.
    site = SITE if needs_import_path else snapshot.name(collector.script.parent)
    texts |= {os.path.join(site, name): text for name, text in found.metadata.items()}
    for number, (name, text) in enumerate(texts.items()):
        file = snapshot.substitutes[name] = staging / f"generated-{number}"
        file.write_text(text, "utf-8")
        # The same code must give the same tarball.
        file.chmod(0o644)
        os.utime(file, (0, 0))
