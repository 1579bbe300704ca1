"""The entry point of `python -m simulations`, which runs one or many simulated grids."""

from __future__ import annotations

from simulations.cli import app

if __name__ == "__main__":
    app(prog_name="python -m simulations")
