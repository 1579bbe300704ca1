"""The adapters of the engines that are compared, with one file for each engine.

`ENGINES` lists them in the order of the results table. An adapter is imported only on request.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from benchmarks.rivals.engines.base import Engine

ENGINES = {
    "grid": "grid:Durable",
    "grid-laptop": "grid:Laptop",
    "grid-apart": "grid:Apart",
    "grid-3": "grid:Three",
    "grid-files": "grid:Files",
    "embedded": "embedded:Embedded",
    "pool": "process_pool:ProcessPool",
    "loky": "loky:Loky",
    "dask": "dask:Dask",
    "ray": "ray:Ray",
    "ray-apart": "ray:Apart",
    "parsl": "parsl:Parsl",
    "spark": "spark:Spark",
    "duckdb": "duckdb:DuckDB",
    "polars": "polars:Polars",
    "bare": "bare:Bare",
    "serial": "serial:Serial",
}
OURS = ("grid", "grid-laptop", "grid-apart", "grid-3", "grid-files", "embedded")
RIVALS = ("pool", "loky", "dask", "ray", "ray-apart", "parsl", "spark")
"""The general-purpose engines for Python code, with which the grid competes.

The other entries of `ENGINES` that aren't ours serve only for reference. `bare` and `serial` show
the speed without any engine's overhead, and DuckDB and polars are specialised for tables.
"""


def engine_class(name: str) -> type[Engine]:
    """Return the adapter class of the engine `name`. The engine's own package isn't imported
    yet.
    """
    module, _, cls = ENGINES[name].partition(":")
    found: type[Engine] = getattr(
        importlib.import_module(f"benchmarks.rivals.engines.{module}"), cls
    )
    return found
