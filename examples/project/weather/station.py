"""Summarises the CSV file of one weather station."""

import csv
import json
from importlib import resources

unit = "C"
NAMES = json.loads(resources.files(__package__).joinpath("names.json").read_text())


def summarise(path):
    """Return the station's name and its lowest and highest temperature, in `unit`."""
    with open(path, newline="") as file:
        days = [float(row["temperature"]) for row in csv.DictReader(file)]
    if unit == "F":
        days = [day * 9 / 5 + 32 for day in days]
    return NAMES[path.stem], min(days), max(days)
