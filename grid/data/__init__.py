"""Integrations that run SQL queries, streams and other libraries' work on the grid.

All of this code runs in users' processes (scripts and workers), on top of the API that scripts use.
Each integration imports its library only when it is used, so a job needs only the packages of the
integrations that it uses. The peer is the grid's daemon on this machine, and a blob is an
immutable file that the grid stores under the hash of its content.

Of the rest of the project, this package imports only the public names of `grid` and the internal
ones that `grid.api.extension` declares. import-linter checks that.

- `sql/` runs SQL queries with DataFusion (`grid.sql`).
- `streams/` aggregates event streams in time windows (`grid.windows`).
- `dask/` is a scheduler for Dask (`grid.dask`), and `joblib.py` is a backend for joblib.
- `joblib_as_is.py` takes the place of joblib's default backend in a job with `--as-is`.
- `sharing.py` lets the Dask and joblib integrations store a large argument once for many tasks.
- `hooks.py` and `startup/` register the name "grid" with Dask and joblib.
- `filesystem.py` is the fsspec filesystem for `grid://` URLs, which name the files that all
  machines of a grid share. `open_files.py` has the objects through which they are read, and
  `shared_reader.py` makes those safe for DuckDB's threads.

Many functions and classes here are tasks, or their arguments or results. Stored pickles refer to
them by module, name and attribute names, so renaming or moving them breaks the jobs of an older
release. `tests/upgrade/recorded/pickle_names.json` lists most of them.
"""
