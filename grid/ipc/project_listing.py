"""The format in which a job carries what it knows of the files that stayed on the user's machine.

`grid.packing.unsent` writes it, and the job's processes read it. It is a JSON object:

- "folders" has the entries of each folder of the project, in the order in which the user's disk
  lists them. An entry that was not sent has its mode, size and time, from which a *placeholder* is
  made (see `grid.platform.placeholders`). Each folder is a JSON text of its own, so that a process
  decodes only the folders that it uses.
- "facts" has what is known of other paths (see `unsent_facts.py`), and "hashes" has more of that.

A *name* is a path relative to the root of the job's folder, which itself has the name "".
"""

from __future__ import annotations

import functools
import json
import posixpath
import stat
from collections.abc import Iterable, Iterator, Mapping
from io import FileIO
from typing import Any, NamedTuple

from grid.ipc import unsent_facts
from grid.ipc.unsent_facts import Claim, Fact, Shape


class Unsent(NamedTuple):
    """A file or folder that the user has, and that was not sent."""

    mode: int
    size: int = 0
    time_ns: int = 0
    is_input: bool = False
    """True for a file that is sent to only some of a job's commands, which replace its placeholder
    while they run (see `grid.api.commands.input_copies`).
    """

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.mode)


def encode(
    facts: Iterable[Fact],
    folders: Mapping[str, Mapping[str, Unsent | None]],
    hashes: Iterable[str] = (),
    salt: str = "",
) -> bytes:
    """Return a listing. In `folders`, None stands for an entry that has no placeholder."""
    files = [each for folder in folders.values() for each in folder.values() if each]
    document = {
        "facts": [*facts],
        "hashes": sorted(hashes),
        "salt": salt,
        "folders": {name: json.dumps(folder) for name, folder in folders.items()},
        "with_unsent": [name for name, folder in folders.items() if any(folder.values())],
        "unsent_folders": [
            posixpath.join(name, base)
            for name, folder in folders.items()
            for base, each in folder.items()
            if each and each.is_folder
        ],
        "count": len(files),
        "largest": max((each.size for each in files), default=0),
    }
    return json.dumps(document).encode()


class Listing:
    """A decoded listing."""

    def __init__(self, data: bytes = b"[]") -> None:
        document = json.loads(data)
        if isinstance(document, list):
            facts, hashes, salt = unsent_facts.upgrade(document)
            document = {"facts": facts, "hashes": hashes, "salt": salt}
        self.facts = {
            Fact(name, Shape(shape), Claim(claim), is_searched): None
            for name, shape, claim, is_searched in document["facts"]
        }
        self.hashes: set[str] = {*document["hashes"]}
        self._salt: str = document["salt"]
        self.with_unsent: list[str] = document.get("with_unsent", [])
        """The folders in which an entry is unsent."""
        self.unsent_folders: list[str] = document.get("unsent_folders", [])
        self.count: int = document.get("count", 0)
        """The number of unsent files and folders."""
        self.largest_bytes: int = document.get("largest", 0)
        self._texts: dict[str, str] = document.get("folders", {})
        self._folders: dict[str, dict[str, list[Any] | None]] = {}

    def has(self, fact: Fact) -> bool:
        """Return True if the listing has a fact, as it is or as a hash."""
        return fact in self.facts or (bool(self.hashes) and fact.hashed(self._salt) in self.hashes)

    def claims(self, claim: Claim) -> list[Fact]:
        """Return the facts with this claim, apart from the hashed ones."""
        return self._facts_by_claim[claim]

    @functools.cached_property
    def _facts_by_claim(self) -> dict[Claim, list[Fact]]:
        return {claim: [each for each in self.facts if each.claim is claim] for claim in Claim}

    def folder(self, name: str) -> Mapping[str, list[Any] | None]:
        """Return a folder's entries in their order at home, each with the fields of `Unsent`."""
        if name not in self._folders and name in self._texts:
            self._folders[name] = json.loads(self._texts[name])
        return self._folders.get(name, {})

    def unsent(self, name: str) -> Unsent | None:
        """Return the unsent file or folder of this name, or None if there is none."""
        folder, _, base = name.rpartition("/")
        fields = self.folder(folder).get(base)
        return Unsent(*fields) if fields else None

    def unsent_in(self, folders: Iterable[str]) -> Iterator[tuple[str, Unsent]]:
        """Yield the unsent files and folders that lie directly in these folders, by name."""
        for folder in folders:
            prefix = folder and f"{folder}/"
            for base, fields in self.folder(folder).items():
                if fields:
                    yield prefix + base, Unsent(*fields)

    def unsent_below(self, top: str = "") -> Iterator[tuple[str, Unsent]]:
        """Yield the unsent files and folders below the folder `top`, at any depth."""
        prefix = top and f"{top}/"
        return self.unsent_in(each for each in self.with_unsent if f"{each}/".startswith(prefix))

    def differences(self, other: Listing) -> set[str]:
        """Return the folders whose entries differ from those in another listing."""
        names = self._texts.keys() | other._texts.keys()
        return {name for name in names if self._texts.get(name) != other._texts.get(name)}

    @functools.cached_property
    def holders(self) -> set[str]:
        """The folders that have an unsent entry at any depth."""
        names: set[str] = set()
        for start in self.with_unsent:
            name = start
            while name not in names:
                names.add(name)
                name = posixpath.dirname(name)
        return names


@functools.lru_cache(maxsize=1)
def read(path: str) -> Listing:
    """Return the listing in the file at `path`, or an empty one for "". Raises OSError."""
    if not path:
        return Listing()
    with FileIO(path) as file:
        return Listing(file.readall())
