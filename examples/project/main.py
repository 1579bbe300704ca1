"""A larger project, with a package, a configuration file and data files next to the script.

All of these files are sent with the job automatically:

    grid submit project/main.py
"""

import tomllib
from pathlib import Path

from weather import report, station

import grid

HERE = Path(__file__).parent

with open(HERE / "config.toml", "rb") as file:
    config = tomllib.load(file)
station.unit = config["unit"]

rows = list(grid.map(station.summarise, sorted((HERE / "data").glob("*.csv"))))
target = HERE / config["report"]
target.write_text(report.table(rows, config["unit"]))
print(target.read_text(), end="")
