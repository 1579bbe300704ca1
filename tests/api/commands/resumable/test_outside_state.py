"""Saves to the home folder are noticed, and caches, logs and temporary files are not."""

from types import SimpleNamespace

import pytest

from grid.api.commands.resumable.outside_state import OutsideState


def verdict(home, monkeypatch, name, text, *, has_sandbox, stays_open=False):
    """Write the file `name`, formatted with each of ten steps, and return the path warned of."""
    monkeypatch.setenv("HOME", str(home))
    sandbox = SimpleNamespace(private=(str(home),), mounted=(), id="") if has_sandbox else None
    setup = SimpleNamespace(sandbox=sandbox, home="/peer", code="/peer/job/code", spool="/peer")
    outside = OutsideState(setup)
    for step in range(10):
        (path := home / name.format(step)).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text(step))
        if found := outside.look([str(path)] if stays_open or not step else []):
            return found
    return ""


def shrinks(step):
    return "x" * (10 - step)


def grows(step):
    return "x" * step


@pytest.mark.parametrize("has_sandbox", [True, False])
@pytest.mark.parametrize(
    ("name", "text"),
    [("run/last.bin", shrinks), ("history.pkl", grows), ("runs/checkpoint-{}.bin", shrinks)],
)
def test_repeated_save_is_noticed(tmp_path, monkeypatch, name, text, has_sandbox):
    assert verdict(tmp_path, monkeypatch, name, text, has_sandbox=has_sandbox)


@pytest.mark.parametrize("has_sandbox", [True, False])
@pytest.mark.parametrize(
    ("name", "text", "stays_open"),
    [
        (".cache/model.pt", shrinks, False),
        ("numba_cache/state", shrinks, False),
        ("tmpab12/model.pt", shrinks, False),
        ("state.lock", shrinks, False),
        ("train.log", shrinks, False),
        ("losses.csv", grows, False),
        ("frame{}.png", shrinks, False),
        ("model.safetensors", grows, True),
    ],
)
def test_other_files_are_not(tmp_path, monkeypatch, name, text, stays_open, has_sandbox):
    options = {"has_sandbox": has_sandbox, "stays_open": stays_open}
    assert not verdict(tmp_path, monkeypatch, name, text, **options)
