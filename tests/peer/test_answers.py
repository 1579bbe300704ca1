"""Tests that other peers' answers about jobs are validated before they are used."""

from __future__ import annotations

import hashlib
import json
import zlib
from typing import Any

import pytest

from grid.ipc.answers.jobs import Description, Stage
from grid.ipc.control_client import plain
from grid.protocol import answers
from grid.protocol.codec import CodecError
from grid.protocol.job import FINISHED, BlobRef, Outcome, OutputFile
from grid.replication.raft.limits import ENTRY_BYTES_MAX
from grid.scheduler.output.output_files import NAMED_FILES_MAX
from grid.scheduler.summary import pack_outcome, pack_shown, unpack_outcome, unpack_shown

POLL: dict[str, Any] = {
    "state": "running",
    "version": 3,
    "final": False,
    "stdout": [0, 5],
    "stderr": [-1, 0],
    "prints": [[0, 1, 1, "ab", 4]],
    "print_next": 1,
    "leader": "",
    "by": "",
}


@pytest.mark.parametrize(
    "change",
    [
        {"stdout": [0]},
        {"stdout": [0, -5]},
        {"state": None},
        {"prints": [[1]]},
        {"final": True},
        {"outcome": {}},
        {"stages": [{}]},
    ],
)
def test_an_answer_of_another_shape_is_none(change: dict[str, Any]) -> None:
    assert json.loads(answers.write(answers.read("poll", json.dumps(POLL).encode()))) == POLL
    with pytest.raises(CodecError):
        answers.read("poll", json.dumps(POLL | change).encode())


@pytest.mark.parametrize("data", [b"", b"[]", b"\xff", b"[" * 100_000, b"1"])
def test_what_is_no_answer(data: bytes) -> None:
    with pytest.raises(CodecError):
        answers.read("show", data)
    assert unpack_shown(data) is None


def test_a_job_that_leaves_many_files_can_tell_its_end() -> None:
    names = [f"output/{'long name ' * 8}{at}.txt" for at in range(NAMED_FILES_MAX)]
    files = tuple(
        OutputFile(name, BlobRef(hashlib.blake2b(name.encode(), digest_size=32).digest(), 1))
        for name in names
    )
    outcome = Outcome(FINISHED, 0, files=files)
    data = pack_outcome(outcome)
    assert len(data) + len(pack_shown(Description())) < ENTRY_BYTES_MAX
    assert unpack_outcome(data) == outcome
    with pytest.raises(CodecError):
        unpack_outcome(b"x")


@pytest.mark.slow
def test_a_job_with_many_stages_can_tell_its_end() -> None:
    """A script that calls `map` in a loop can have tens of thousands of stages."""
    stages = [Stage(index=at, name="f", total=1, done=1, failed=0) for at in range(50_000)]
    shown = Description(state="finished", stages=stages)
    data = pack_shown(shown)
    assert len(data) < ENTRY_BYTES_MAX // 2
    assert unpack_shown(data) == shown


def test_a_description_of_0_1_0_is_passed_on_with_the_same_keys_and_values() -> None:
    old = {
        "id": "ab" * 32,
        "name": "caf\udce9.py",
        "owner": "cd" * 20,
        "owner_name": "ann@desk",
        "state": "finished",
        "epoch": 2,
        "leader": "ef" * 20,
        "replicas": ["ef" * 20],
        "recovered": False,
        "stages": [{"index": 0, "name": "f", "total": 1, "open": False, "done": 1, "failed": 0}],
        "peers": {"ef" * 20: {"done": 1, "executed": 2, "stolen": 0}},
        "exit_code": 0,
        "error": "",
        "submitted_s": 1.5,
        "ended_s": None,
        "files": 0,
        "verify": {"mode": "quorum:2"},
    }
    shown = answers.read("show", json.dumps(old | {"of a later release": [1]}).encode())
    assert plain(shown) == old | {"needs": []}
    assert json.loads(zlib.decompress(pack_shown(shown))) == old | {"needs": []}


@pytest.mark.parametrize("key", ["blob", "start", "whole"])
def test_a_peer_must_say_where_an_output_file_is(key: str) -> None:
    file = {"name": "a", "size": 1, "blob": "ab" * 32, "start": 0, "whole": 1}
    assert plain(answers.read("files", json.dumps([file]).encode())) == [file]
    del file[key]
    with pytest.raises(CodecError):
        answers.read("files", json.dumps([file]).encode())
