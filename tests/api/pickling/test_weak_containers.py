"""A weak container arrives with its entries, although nothing else that is sent holds them."""

import gc
import pickle
import weakref

import pytest

from grid.api.pickling.pickler import cloud_dumps


class Sensor:
    def __init__(self, gain: float) -> None:
        self.gain = gain


@pytest.mark.parametrize(
    ("make", "members"),
    [
        (weakref.WeakSet, list),
        (lambda sensors: weakref.WeakKeyDictionary(dict.fromkeys(sensors)), list),
        (lambda sensors: weakref.WeakValueDictionary(enumerate(sensors)), lambda it: it.values()),
    ],
)
@pytest.mark.parametrize("has_cycle", [False, True])
def test_entries_outlive_two_journeys(make, members, has_cycle) -> None:
    sensors = [Sensor(2.5), Sensor(0.5)]
    container = make(sensors)
    if has_cycle:
        sensors[0].registry = container
    for _ in range(2):
        container = pickle.loads(cloud_dumps(container))
        gc.collect()
        assert sorted(each.gain for each in members(container)) == [0.5, 2.5]
