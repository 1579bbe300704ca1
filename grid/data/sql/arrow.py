"""Provides lazy proxies for pyarrow's modules, each of which is imported on first use.

No module of this package may import pyarrow while it loads. The command line must work without
it. Modules therefore write `from grid.data.sql.arrow import pa`, and use `pa` only inside
functions.
"""

from __future__ import annotations

import importlib
from typing import Any


class _LazyModule:
    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, attribute: str) -> Any:
        # Python looks in the instance first, so each attribute comes through here only once.
        value = vars(self)[attribute] = getattr(importlib.import_module(self._name), attribute)
        return value


pa = _LazyModule("pyarrow")
pc = _LazyModule("pyarrow.compute")
pq = _LazyModule("pyarrow.parquet")
