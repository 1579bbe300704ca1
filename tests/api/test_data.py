"""Tests `grid.put` and `Ref`, input files, a task's context, and output."""

from __future__ import annotations

import os
import pickle
import sys
import types
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import grid
from grid.api import files as files_module
from grid.api import ref_cache, refs
from grid.api.session.current import current
from grid.ipc import wire
from tests import PATIENCE_S
from tests.api.fake_peer import FakePeer, driving

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _fresh_caches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refs, "cache", ref_cache.RefCache())


def total(values: Any, extra: Any = 0) -> Any:
    return sum(values) + (sum(extra) if isinstance(extra, list) else extra)


def flags(array: Any) -> tuple[bool, float]:
    return bool(array.flags.writeable), float(array[0])


def kinds(*args: Any, **kwargs: Any) -> Any:
    return [type(arg).__name__ for arg in args], {
        name: type(value).__name__ for name, value in kwargs.items()
    }


# ---- put ----


def test_put_is_resolved_as_an_argument(peer: FakePeer) -> None:
    ref = grid.put([1, 2, 3])
    assert ref.get() == [1, 2, 3]
    assert grid.submit(total, ref, extra=ref).result(PATIENCE_S) == 12
    assert list(grid.map(total, [ref, [5]], [1, 2])) == [7, 7]
    assert grid.submit(total, [grid.put(1), 2], 3).result(PATIENCE_S) == 6
    assert grid.submit(kinds, ref, [[ref]], (ref,), {"a": ref}, b=ref).result(PATIENCE_S) == (
        ["list", "list", "tuple", "dict"],
        {"b": "list"},
    )
    assert {name for page in peer.pages for names in page.refs for name in names} >= {ref.name}


def test_put_same_object_is_the_same_ref(peer: FakePeer) -> None:
    one, two = grid.put("x" * 1000), grid.put("x" * 1000)
    assert one == two
    assert hash(one) == hash(two)
    assert repr(one).startswith("<grid.Ref ")


def test_put_large_array_arrives_as_a_read_only_map(peer: FakePeer) -> None:
    numpy = pytest.importorskip("numpy")
    ref = grid.put(numpy.full(500_000, 7.0))
    peer.wait_for(lambda: any(message.path for message in peer.of(wire.Put)))
    assert grid.submit(flags, ref).result(PATIENCE_S) == (False, 7.0)


def test_put_cache_keeps_what_was_used_last(
    peer: FakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ref_cache, "CACHE_BYTES_MAX", 50_000)
    first, second, third = (grid.put(bytes([n]) * 20_000) for n in range(3))
    fetch = mock.Mock(wraps=current().requests.fetch)
    monkeypatch.setattr(current().requests, "fetch", fetch)

    def is_fetched(ref: grid.Ref[bytes]) -> bool:
        fetch.reset_mock()
        ref.get()
        return fetch.called

    # The cache has room for two of the three blobs.
    assert is_fetched(first)
    assert is_fetched(second)
    assert not is_fetched(first)
    assert is_fetched(third)
    assert not is_fetched(first), "the blob that was loaded first was used more recently"
    assert is_fetched(second)


def test_put_what_cannot_be_pickled(peer: FakePeer) -> None:
    with pytest.raises(TypeError):
        grid.put(x for x in ())


def test_function_with_large_captures_travels_as_a_blob(peer: FakePeer) -> None:
    data = bytes(11 << 20)

    def use(x: int) -> int:
        return len(data) + x

    assert grid.submit(use, 1).result(PATIENCE_S) == len(data) + 1
    assert list(grid.map(use, range(3))) == [len(data) + x for x in range(3)]
    assert len(peer.of(wire.Define)) == 1


# ---- files ----


def read(file: grid.File) -> tuple[str, int, str]:
    with open(file, encoding="utf-8") as opened:
        assert opened.read() == file.read_text()
    return str(file), file.size, file.read_text()


def test_files_on_this_machine(
    peer: FakePeer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for name in (
        "job.py",
        "corpus/b.txt",
        "corpus/a.txt",
        "corpus/deep/c.txt",
        "corpus/.d.txt",
        "corpus/x.md",
    ):
        path = tmp_path / "desk" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    main = types.ModuleType("__main__")
    main.__file__ = str(tmp_path / "desk/job.py")
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.chdir(tmp_path)
    assert [*map(str, grid.files("corpus/*.txt"))] == ["desk/corpus/a.txt", "desk/corpus/b.txt"]
    monkeypatch.chdir(tmp_path / "desk")
    found = grid.files("corpus/**/*.txt")
    assert found == sorted(Path("corpus").glob("**/[!.]*.txt"))
    assert [*map(str, grid.files("corpus"))] == [
        "corpus/a.txt",
        "corpus/b.txt",
        "corpus/deep/c.txt",
        "corpus/x.md",
    ]
    assert [(file.size, file.read_text()) for file in found] == [
        (len(str(file)), str(file)) for file in found
    ]
    with pytest.raises(
        FileNotFoundError, match="no file matches 'nothing/x': submit with --file nothing/x"
    ):
        grid.files("nothing/x")
    assert [*map(str, grid.files("../desk/job.py"))] == ["../desk/job.py"]
    assert grid.files(str(tmp_path / "desk" / "*.py")) == [tmp_path / "desk" / "job.py"]


@pytest.mark.parametrize("blob", ["", "pack"])
def test_file_is_a_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blob: str) -> None:
    monkeypatch.chdir(tmp_path)
    path = Path("corpus/a.tar.gz")
    path.parent.mkdir()
    path.write_text("text")
    file = grid.File(str(path), 4, blob)
    assert isinstance(file, Path)
    for look in (
        lambda p: (p, str(p), f"{p}", f"{p!s:>20}", p.as_posix(), hash(p), bool(p)),
        lambda p: (p.name, p.stem, p.suffix, p.suffixes, p.parts, p.anchor, p.is_absolute()),
        lambda p: (
            p.parent,
            [*p.parents],
            p / "x",
            "x" / p,
            p.joinpath("x", "y"),
            p.parent / f"{p.stem}.txt",
        ),
        lambda p: (
            p.with_suffix(".json"),
            p.with_name("b"),
            p.with_stem("c"),
            p.relative_to("corpus"),
        ),
        lambda p: (
            p.match("*.gz"),
            p.exists(),
            p.is_file(),
            p < Path("d"),
            p > Path("b"),
            p == Path("x"),
            {p: 1}[path],
        ),
    ):
        assert look(file) == look(path)
    for made in (
        file.parent,
        file / "x",
        file.with_suffix(".json"),
        file.relative_to("corpus"),
        *file.parents,
    ):
        assert type(made) is type(path), "what is made from an input is none"
    again = pickle.loads(pickle.dumps(file))
    assert (type(again), again, again.size) == (grid.File, file, 4)
    assert len(pickle.dumps(file)) < 100
    if not blob:
        assert os.fspath(file) == str(path)
        assert (file.read_text(), file.read_bytes(), read(file)) == (
            "text",
            b"text",
            (str(path), 4, "text"),
        )
        assert (file.stat(), file.resolve(), file.absolute()) == (
            path.stat(),
            path.resolve(),
            path.absolute(),
        )
        with file.open("a", buffering=1) as opened:
            opened.write("!")
        assert path.read_text() == "text!"


def test_file_of_a_notebook_is_read_where_it_lies(
    peer: FakePeer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "a.txt").write_text("here")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(files_module.unsent_messages, "is_session", lambda setup: True)
    monkeypatch.setattr(files_module, "script_folder", lambda: str(tmp_path))
    (file,) = grid.files("*.txt")
    monkeypatch.chdir("/")
    assert read(pickle.loads(pickle.dumps(file))) == ("a.txt", 4, "here")


@pytest.fixture
def submitted(tmp_path: Path) -> Any:
    with driving(tmp_path / "peer", inputs="/nowhere/inputs") as fake:
        yield fake


def test_files_of_a_submitted_job(
    submitted: FakePeer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(files_module, "script_folder", lambda: str(tmp_path))
    (tmp_path / "c").mkdir()
    (tmp_path / "c/small.txt").write_text("small")
    (tmp_path / "c/large.txt").symlink_to(tmp_path / "fetched")
    submitted.manifest = [
        ["c/large.txt", 7, "pack1", 5],
        ["c/small.txt", 5, "pack1", 0],
        ["@up1/empty", 0, "pack1", 5],
    ]
    submitted.inputs = {"c/large.txt": b"beta\nb2", "@up1/empty": b""}
    found = grid.files("c/*.txt")
    assert [(str(file), file.size) for file in found] == [("c/large.txt", 7), ("c/small.txt", 5)]
    assert list(grid.map(read, found)) == [
        ("c/large.txt", 7, "beta\nb2"),
        ("c/small.txt", 5, "small"),
    ]
    assert submitted.pages[-1].refs == (("pack1",),)
    assert list(grid.map(read, found[1:])) == [("c/small.txt", 5, "small")]
    assert submitted.pages[-1].refs in ((), ((),))
    assert [file.read_bytes() for file in grid.files("../emp*")] == [b""]
    with pytest.raises(FileNotFoundError, match=r"submit with --file 'd/\*'"):
        grid.files("d/*")


def test_files_path_of_a_submitted_file_is_fetched(submitted: FakePeer) -> None:
    submitted.manifest = [["@/data/a.txt", 5, "pack1", 0], ["gone.txt", 1, "pack1", 0]]
    submitted.inputs = {"@/data/a.txt": b"alpha"}
    (file,) = grid.files("/data/*.txt")
    assert str(file) == "/data/a.txt"
    assert read(file) == ("/data/a.txt", 5, "alpha")
    assert read(pickle.loads(pickle.dumps(file))) == ("/data/a.txt", 5, "alpha")
    (gone,) = grid.files("gone.txt")
    with pytest.raises(grid.GridError, match=r"no input file is called gone\.txt"):
        os.fspath(gone)


# ---- context, output ----


def test_context_in_the_driver(peer: FakePeer) -> None:
    here = grid.context()
    assert (here.job, here.job_name, here.stage, here.task) == ("a" * 32, "test", None, None)
    assert here.seed == grid.context().seed


def test_output_makes_parents_and_stays_inside(
    peer: FakePeer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    path = grid.output("a/b.txt")
    assert path == tmp_path / "output/a/b.txt"
    path.write_text("x")
    for wrong in ("", ".", "/etc/passwd", "../x", "a/../../x", "a\0b"):
        with pytest.raises(ValueError, match="not a valid name for an output"):
            grid.output(wrong)
    (tmp_path / "output/link").symlink_to("/tmp")
    with pytest.raises(ValueError, match="leads out"):
        grid.output("link/x")
