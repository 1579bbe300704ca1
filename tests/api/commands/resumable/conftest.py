from pathlib import Path
from types import SimpleNamespace

import pytest
from blake3 import blake3

from grid.api.channel import requests


class Store:
    """Stands in for the peer, and counts the bytes that it is given."""

    def __init__(self, folder):
        self.folder = folder
        self.stored_bytes = 0

    def spool(self, parts):
        data = b"".join(parts)
        self.stored_bytes += len(data)
        (path := self.folder / blake3(data).hexdigest()).write_bytes(data)
        return str(path)

    def ask(self, make):
        return SimpleNamespace(text=Path(make(0).path).name)

    def fetch(self, blob, size):
        assert (self.folder / blob).stat().st_size == size
        return str(self.folder / blob)


@pytest.fixture
def store(tmp_path_factory, monkeypatch):
    made = Store(tmp_path_factory.mktemp("store"))
    monkeypatch.setattr(requests, "_current", made)
    return made
