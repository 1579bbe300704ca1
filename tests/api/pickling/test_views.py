"""A view's pickle holds only what the view shows, and overlapping views share memory or warn."""

import pickle
import random
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from grid.api.pickling import arrays
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.pickler import cloud_dumps
from grid.api.pickling.values import pickle_value

HIDDEN = b"~~~~"


@pytest.fixture(autouse=True)
def warned(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    texts: list[str] = []
    monkeypatch.setattr(arrays, "warn", lambda text, about: texts.append(text))
    return texts


def hidden(shape: Any, dtype: Any = "i8") -> Any:
    array = np.empty(shape, dtype)
    array.view("u1")[...] = HIDDEN[0]
    return array


def sent(value: Any, bytes_max: int) -> Any:
    """Check the value's pickles as a global, a result and an argument, and load the last."""
    of_calls = ClassTable()
    of_calls.joins_arrays = True
    for data in (
        cloud_dumps(value),
        pickle_value(value, ClassTable()),
        pickle_value(value, of_calls),
    ):
        assert isinstance(data, bytes)
        assert len(data) <= bytes_max
        assert HIDDEN not in data
        # A worker of an earlier release lacks our newer functions.
        assert b"grid." not in data
        loaded = pickle.loads(data)
    return loaded


def random_view(table: Any, draw: random.Random) -> Any:
    view = table.view(draw.choice(["i8", "i8", "i4", "u1", "c16", "i4,i8,i4"]))
    if view.dtype.names:
        view = view[draw.choice(["f1", ["f0", "f2"], ["f2", "f1"]])]
    for _ in range(view.ndim):
        start = draw.randrange(min(3, len(view)))
        view = view[start : start + draw.randint(1, 9) : draw.choice([1, 1, 2, 3])]
        view = np.moveaxis(view[:: draw.choice([1, -1])], 0, -1)
    first, second, third = view.strides
    diagonal = (min(view.shape[:2]), view.shape[2]), (first + second, third)
    repeated = (2, *view.shape), (0, *view.strides)
    shape, strides = draw.choice([diagonal, repeated, (view.shape[::-1], view.strides[::-1])])
    return np.ndarray(shape, view.dtype, table, view.ctypes.data - table.ctypes.data, strides)


def check_random_views(seed: int) -> None:
    draw = random.Random(seed)
    table = hidden((draw.randint(1, 9), draw.randint(1, 9), 2 * draw.randint(1, 9)))
    views = [random_view(table, draw) for _ in range(draw.randint(1, 4))]
    numbers = np.random.default_rng(seed)
    for view in views:
        view[...] = numbers.integers(100, size=view.shape)
    pairs = list(zip(views, sent(views, 50_000), strict=True))
    for number, (view, copy) in enumerate([*pairs, pairs[0]]):
        assert copy.dtype == view.dtype
        assert all(repr(old.tolist()) == repr(new.tolist()) for old, new in pairs), seed
        view[...] = copy[...] = number


def test_random_views_behave_as_in_plain_numpy(warned: list[str]) -> None:
    for seed in range(200):
        check_random_views(seed)
    assert not warned


@pytest.mark.parametrize("columns", [0, slice(3, 5), slice(None, None, -250)])
def test_lagged_columns_travel_without_their_table(columns: Any) -> None:
    table = hidden((400, 500))
    table[:, columns] = table[:, 249] = 1
    before, after, _ = sent((table[:-1, columns], table[1:, columns], table[:, 249]), 17_000)
    after[0] = 7
    assert np.all(before[1] == 7)


def test_a_row_and_a_column_as_arguments_come_apart_and_warn(warned: list[str]) -> None:
    table = hidden((300, 300))
    table[0] = table[:, 0] = 1
    of_calls = ClassTable()
    of_calls.joins_arrays = True
    data = pickle_value((table[0], table[:, 0]), of_calls)
    assert isinstance(data, bytes)
    assert len(data) <= 6000
    assert np.all(np.array(pickle.loads(data)) == 1)
    assert "separate copies" in warned[0]


def test_a_row_and_a_column_among_a_functions_variables_share_memory(warned: list[str]) -> None:
    table = hidden((300, 300))
    table[0] = table[:, 0] = 1
    data = cloud_dumps((table[0], table[:, 0]))
    row, column = pickle.loads(data)
    row[0] = 7
    assert (column[0], HIDDEN in data, warned) == (7, False, [])


@pytest.mark.parametrize("kind", [np.ndarray, np.rec.recarray, np.ma.MaskedArray])
@pytest.mark.parametrize("rows", [slice(None), slice(None, None, -2)])
def test_some_fields_travel_without_the_others(kind: Any, rows: Any) -> None:
    fields = hidden(100, "i8,S500,f4")[["f0", "f2"]]
    fields[...] = 1
    view = fields.view(kind)[rows]
    copy = sent(view, 3000)
    assert (type(copy), copy.dtype, copy.tolist()) == (type(view), view.dtype, view.tolist())
    assert sent(fields[3], 1000) == fields[3]


@pytest.mark.slow
@pytest.mark.parametrize("rows", [slice(0, 2), slice(1, 3), slice(0, 0)])
def test_a_slice_of_arrow_travels_without_its_parent(rows: slice) -> None:
    texts = ["a" * 20, None, "b", *[HIDDEN.decode() * 5] * 1000]
    columns = {
        "text": texts,
        "view": pa.array(texts, pa.string_view()),
        "nested": [{"list": [text]} for text in texts],
        "number": range(len(texts)),
    }
    for view in pa.table(columns)[rows], pa.record_batch(columns)[rows]:
        assert sent(view, 2000).equals(view)


@pytest.mark.slow
def test_tensors_travel_without_their_storage() -> None:
    torch = pytest.importorskip("torch")
    table = torch.from_numpy(hidden((100, 50), "c8"))
    table[:, 0] = torch.arange(100) * 1j
    labelled = table[:, 0]
    labelled.label = "first"
    for view in table[:, :1].expand(100, 99), table[:0], table[:, 0].conj(), labelled:
        copy = sent(view, 3000)
        assert torch.equal(copy, view)
        assert vars(copy) == vars(view)
    before, after = sent((table[:-1, 0], table.numpy()[1:, 0]), 3000)
    after[0] = 7
    assert before[1] == 7
