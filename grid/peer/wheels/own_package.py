"""Provides msgspec to a job whose Python is not this peer's.

peergrid's code in a job's processes imports msgspec. It is a compiled package, so this peer's copy
loads only under this peer's version of Python. A machine without an index gets a fitting copy from
another member, like any wheel. That member may have no index either, but then it can pack its own
installation, if that fits. The submitter's always has the job's version of Python.

No lock vouches for such a copy, so it is treated as a part of the job's code:

- It is accepted only from a peer that can run any code in the job anyway (see `borrower.py`).
- It is unpacked into the job's own folder, and never into an environment that other jobs reuse.
- It is used only in a sandbox.
"""

from __future__ import annotations

import re
import zipfile
from importlib import metadata
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

from grid.peer.wheels.cache import Wanted
from grid.worker.processes.members import OWN_PACKAGE
from grid.worker.processes.sandbox_spec import libraries

UNPACKED_BYTES_MAX: Final = 32 << 20
"""The limit on the size of the package's files. With debugging symbols, they have 2 MiB."""
FILES_MAX: Final = 256
"""The limit on the number of the package's files. It has about 20."""
_FILE: Final = re.compile(rf"{OWN_PACKAGE}(/\w[\w.-]*){{1,4}}", re.ASCII)


def wanted(*vouchers: bytes) -> Wanted:
    """Return the package in this peer's version, or in any other that peergrid supports.

    `vouchers` are the ids of the peers and jobs whose cached copies count (see `StoredWheel`).
    """
    needed = map(Requirement, metadata.requires("peergrid") or ())
    versions = next(str(each.specifier) for each in needed if each.name == OWN_PACKAGE)
    return Wanted(OWN_PACKAGE, metadata.version(OWN_PACKAGE), vouchers=vouchers, versions=versions)


def installed_name() -> str:
    """Return the file name of the wheel that `pack` writes, or "" if the platform is unknown."""
    installed = metadata.distribution(OWN_PACKAGE)
    tags = re.findall(r"(?m)^Tag: (\S+-\S+)-(\S+)", installed.read_text("WHEEL") or "")
    platforms = ".".join(platform for _, platform in tags)
    return f"{OWN_PACKAGE}-{installed.version}-{tags[0][0]}-{platforms}.whl" if tags else ""


def pack(target: Path) -> None:
    """Write this peer's installation of the package as a wheel. This blocks. Raises OSError."""
    folder = libraries()[OWN_PACKAGE]
    installed = metadata.distribution(OWN_PACKAGE)
    files = {
        path.relative_to(folder.parent).as_posix(): path.read_bytes()
        for path in sorted(folder.rglob("*"))
        if path.is_file() and path.suffix != ".pyc"
    }
    description = installed.read_text("WHEEL") or ""
    files[f"{OWN_PACKAGE}-{installed.version}.dist-info/WHEEL"] = description.encode()
    with zipfile.ZipFile(target, "w") as wheel:
        for name, content in files.items():
            # The entries have no dates, so equal installations give the same blob.
            wheel.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)


def unpack(wheel: Path, site: Path) -> None:
    """Extract the package's own folder from an untrusted wheel into `site`. This blocks.

    Raises ValueError if the wheel is too large, and any error of `zipfile` if it is malformed.
    """
    with zipfile.ZipFile(wheel) as zipped:
        files = [each for each in zipped.infolist() if _FILE.fullmatch(each.filename)]
        size = sum(each.file_size for each in files)
        if not 0 < len(files) <= FILES_MAX or size > UNPACKED_BYTES_MAX:
            raise ValueError(f"it has {len(files)} files of {OWN_PACKAGE} with {size} bytes")
        if any(each.compress_type > zipfile.ZIP_DEFLATED for each in files):
            raise ValueError("it is compressed with a method that wheels don't use")
        zipped.extractall(site, files)
