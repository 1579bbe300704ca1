"""Tests how `--file hf://…` chooses, downloads and describes a model's files."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.ipc import patterns
from grid.ipc.errors import PackError
from grid.ipc.phrases import format_size
from grid.packing.models import hub, urls
from grid.packing.pack import Submission, pack
from grid.packing.staging import Recipient
from grid.protocol.traits import Trait
from tests.e2e.files.hub import TOKEN, Hub

pytestmark = pytest.mark.slow

FILES = {
    ".gitattributes": b"hidden",
    "config.json": b"{}",
    "model.safetensors": b"s" * 3000,
    "onnx/model.onnx": b"o" * 2000,
    "onnx/small.onnx": b"q" * 1000,
}
CONNECT = hub.connect


def use(server: Hub, cache: Path, patch: pytest.MonkeyPatch, **more: str) -> None:
    for name, value in (server.variables(cache) | more).items():
        patch.setenv(name, value)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hub]:
    """A hub. The tests share one client of it, because a client takes a second to start."""
    with contextlib.closing(Hub()) as made, pytest.MonkeyPatch.context() as patch:
        use(made, tmp_path_factory.mktemp("cache"), patch)
        made.push("org/model", FILES)
        made.push("org/gated", FILES, restriction="gated")
        made.push("org/private", FILES, restriction="private")
        with hub.connect() as client:
            patch.setattr(hub, "connect", lambda: contextlib.nullcontext(client))
            yield made


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("job.py").write_text("")


def submitted(*specs: str, shown: list[str] | None = None, **options: object) -> Submission:
    staging = Path(tempfile.mkdtemp(prefix=".staging", dir=Path.cwd()))
    recipient = Recipient(([] if shown is None else shown).append)
    return pack("job.py", [], {"files": specs, **options}, staging, recipient=recipient)


def contents(submission: Submission) -> dict[str, bytes]:
    """Return the content of the models' files, by their paths in their model's folder."""
    return {
        name.split("/", 3)[3]: Path(str(submission.packs)).with_name(blob).read_bytes()
        for name, _, blob, *_ in json.loads(Path(str(submission.manifest)).read_text())
        if name.startswith(patterns.MODELS)
    }


@pytest.mark.parametrize(
    ("url", "parts"),
    [
        ("hf://org/model", ("org/model", "main", "**")),
        ("hf://models/org/model-v1.5/", ("org/model-v1.5", "main", "**")),
        ("hf://gpt2", ("gpt2", "main", "**")),
        ("hf://gpt2@main/*.json", ("gpt2", "main", "*.json")),
        ("hf://org/model/onnx/a@2.onnx", ("org/model", "main", "onnx/a@2.onnx")),
        ("hf://org/model@refs/pr/3/onnx", ("org/model", "refs/pr/3", "onnx")),
        ("hf://org/model@fix%2Fvocab", ("org/model", "fix/vocab", "**")),
    ],
)
def test_url_is_split_as_the_hub_splits_it(url: str, parts: tuple[str, str, str]) -> None:
    assert urls.parse(url) == parts


@pytest.mark.parametrize("url", ["hf://", "hf://org/model@", "hf://a b/c", "hf://a/b@..%2Fc"])
def test_malformed_url_is_refused(url: str) -> None:
    with pytest.raises(PackError, match="is not the URL of a model"):
        urls.parse(url)


@pytest.mark.parametrize(
    ("endings", "names"),
    [
        ([""], ["config.json", "model.safetensors", "onnx/model.onnx", "onnx/small.onnx"]),
        (["/onnx"], ["onnx/model.onnx", "onnx/small.onnx"]),
        (["/**/model.*"], ["model.safetensors", "onnx/model.onnx"]),
        (["/*.json", "/config.json", "/onnx/small.onnx"], ["config.json", "onnx/small.onnx"]),
    ],
)
def test_paths_and_patterns_choose_files(server: Hub, endings: list[str], names: list[str]) -> None:
    commit = server.models["org/model"].references["main"]
    submission = submitted(*(f"hf://org/model{ending}" for ending in endings))
    expected = {f"snapshots/{commit}/{name}": FILES[name] for name in names}
    assert contents(submission) == expected | {"refs/main": commit.encode()}
    size = format_size(sum(map(len, expected.values())))
    assert submission.notes == [
        f"sent with the job: hf://org/model@{commit} ({len(names)} files, {size})"
    ]
    assert submission.needs == [Trait.MODELS]


def test_submitters_cache_folder_does_not_replace_the_jobs(server: Hub) -> None:
    env = {"HF_HOME": "/home/me/hf", "HF_HUB_CACHE": "/home/me/hub", "OTHER": "kept"}
    assert submitted("hf://org/model", env=env).env == {"OTHER": "kept"}


def test_only_chosen_files_are_downloaded_and_only_once(server: Hub) -> None:
    server.push("org/formats", FILES)
    Path("job.py").write_text(
        '# /// script\n# [tool.grid]\n# files = ["hf://org/formats/onnx/model.onnx"]\n# ///\n'
    )
    shown: list[str] = []
    assert contents(submitted(shown=shown)) == contents(submitted())
    assert "Downloading hf://org/formats/onnx/model.onnx: 2.0 KiB of 2.0 KiB" in shown
    assert {name: count for name, count in server.downloads.items() if "formats" in name} == {
        "org/formats/onnx/model.onnx": 1
    }


def test_revision_is_fixed_at_each_submission(server: Hub) -> None:
    def references(submission: Submission) -> dict[str, str]:
        found = contents(submission).items()
        return {name[5:]: data.decode() for name, data in found if name.startswith("refs/")}

    tagged = server.push("org/moving", {"w": b"0"}, "v1")
    for weights in (b"1", b"2"):
        newest = server.push("org/moving", {"w": weights})
        assert contents(submitted("hf://org/moving"))[f"snapshots/{newest}/w"] == weights
    assert references(submitted("hf://org/moving@v1")) == {"main": tagged, "v1": tagged}
    assert references(submitted(f"hf://org/moving@{tagged}")) == {"main": tagged}
    both = submitted("hf://org/moving@v1", "hf://org/moving")
    assert references(both) == {"main": newest, "v1": tagged}
    assert f"revision='{tagged}'" in submitted("hf://org/moving@v1", network=True).notes[-1]


@pytest.mark.parametrize(
    ("url", "message", "hint"),
    [
        ("hf://org/none", "hf://org/none doesn't exist at http://127.0.0.1", "check its name"),
        ("hf://org/private", "or it is private", "hf auth login"),
        ("hf://org/gated", "hf://org/gated is gated, and you have no access", "ask for it at"),
        ("hf://org/model@v9", "hf://org/model has no revision v9", "branch, tag or commit"),
        ("hf://org/model/*.gguf", "no file of hf://org/model matches *.gguf", "onnx/model.onnx"),
        ("hf://datasets/org/texts", "only models can be sent", "--file"),
    ],
)
def test_error_says_what_to_do(server: Hub, url: str, message: str, hint: str) -> None:
    with pytest.raises(PackError) as raised:
        submitted(url)
    assert message in raised.value.message
    assert hint in raised.value.hint


def test_restricted_models_come_with_a_token_and_from_the_cache_when_the_hub_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.closing(Hub()) as own:
        use(own, tmp_path / ".cache", monkeypatch, HF_TOKEN=TOKEN)
        for kind in ("private", "gated"):
            own.push(f"org/{kind}", FILES, restriction=kind)
        with CONNECT() as client:
            monkeypatch.setattr(hub, "connect", lambda: contextlib.nullcontext(client))
            for kind in ("private", "gated"):
                online = submitted(f"hf://org/{kind}/onnx")
                assert f"is {kind}, but all members of the grid can read" in online.notes[1]
            own.close()
            offline = submitted("hf://org/gated")
            assert contents(offline) == contents(online)
            assert "the hub was not reached, so only cached files are sent" in offline.notes[0]
            with pytest.raises(PackError, match="hf://org/other can't be downloaded from http"):
                submitted("hf://org/other")


def test_uv_supplies_the_library_if_it_is_not_installed(
    server: Hub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("XDG_CACHE_HOME")  # It would give uv an empty cache.
    monkeypatch.setattr(hub.metadata, "version", lambda name: "0.36.0")
    with CONNECT() as client:
        assert client.list_files("org/model", "main").names == list(FILES)
