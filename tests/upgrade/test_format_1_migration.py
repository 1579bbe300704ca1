"""The conversion of format 1, on the files of real homes and without a running peer."""

import json
import os
import random
import shutil

import msgspec
import pytest

from dht.core.identity import Identity
from dht.kademlia.contact import Contact
from dht.kademlia.saved import SavedContacts
from grid.peer.home import Home
from grid.peer.migration import format1
from grid.protocol import codec
from grid.protocol.job import JobOptions, JobSpec, Outcome, SignedSpec, is_format_1
from simulations.doubles.disk import Inode, MemoryDisk
from tests.upgrade import old_homes
from tests.upgrade.releases import EARLY_0_1_0, V0_1_0

FORMAT_1_HOMES = (EARLY_0_1_0, old_homes.SET_ASIDE)


class Killed(BaseException):
    """The process has died, so nothing that handles errors may run on its behalf."""


class CrashingDisk(MemoryDisk):
    """The simulated disk under a real folder. It kills the process after so many writes.

    A migration lists and reads through the operating system, so the folder mirrors each write.
    """

    def __init__(self, root, writes_left=float("inf")):
        super().__init__()
        self.root, self.writes_left = root, writes_left
        for name, content in files_of(root).items():
            self.names[root / name] = Inode()
            self.put(root / name, content)
        self.safe_names = dict(self.names)

    def _do(self, operation):
        self.writes_left -= 1
        if self.writes_left < 0:
            raise Killed
        super()._do(operation)

    def open(self, path, flags, mode=0o600):
        fd = super().open(path, flags, mode)
        if flags & os.O_CREAT:
            path.touch()
        return fd

    def pwrite(self, fd, data, offset):
        written = super().pwrite(fd, data, offset)
        path = next(path for path, inode in self.names.items() if inode is self.fds[fd])
        path.write_bytes(self.content(path))
        return written

    def replace(self, source, target):
        if source.is_dir():
            self._do("replace")
            for path in [path for path in self.names if path.is_relative_to(source)]:
                self.names[target / path.relative_to(source)] = self.names.pop(path)
            self._changed()
        else:
            super().replace(source, target)
        source.replace(target)

    def unlink(self, path):
        super().unlink(path)
        path.unlink()

    def lose_power(self, rng):
        super().lose_power(rng)
        lay_out(self.root, {path.relative_to(self.root): self.content(path) for path in self.names})


def files_of(root):
    return {path.relative_to(root): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def lay_out(root, files):
    shutil.rmtree(root, ignore_errors=True)
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)


def migrate(root, disk=None):
    format1.migrate(Home(root), lambda done, total: None, disk or CrashingDisk(root))


def trust(root, *words):
    settings = json.loads((root / "settings.json").read_text())
    (root / "settings.json").write_text(json.dumps(settings | {"trust": words}))


@pytest.mark.slow
@pytest.mark.parametrize("loses_power", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.parametrize(
    "name", [pytest.param(EARLY_0_1_0, marks=pytest.mark.slow), old_homes.SET_ASIDE]
)
def test_a_migration_that_is_killed_at_any_write_finishes_at_the_next_start(
    tmp_path, name, loses_power
):
    root = old_homes.unpack(name, tmp_path / "home").path
    trust(root, "all")
    # They are never touched, and copying them would take most of the time.
    shutil.rmtree(root / "blobs")
    before = files_of(root)
    counting = CrashingDisk(root)
    migrate(root, counting)
    expected = files_of(root)

    # Apart from marks and scratch files, only the outcomes are replaced. All other bytes are still
    # there.
    kept = {
        path: data
        for path, data in before.items()
        if not {"outcome", "failed", "code", "work", "spool"} & {*path.parts}
    }
    assert {(path.name, data) for path, data in kept.items()} <= {
        (path.name, data) for path, data in expected.items()
    }
    assert len(counting.calls) > 30

    for writes in range(len(counting.calls)):
        lay_out(root, before)
        disk = CrashingDisk(root, writes)
        with pytest.raises(Killed):
            migrate(root, disk)
        if loses_power:
            disk.lose_power(random.Random(writes))
        migrate(root)
        assert files_of(root) == expected, f"killed before call {writes}, {counting.calls[writes]}"


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMAT_1_HOMES)
def test_all_is_durable_when_the_step_returns_and_a_second_run_changes_nothing(tmp_path, name):
    root = old_homes.unpack(name, tmp_path / "home").path
    disk = CrashingDisk(root)
    migrate(root, disk)
    assert not disk.changes
    assert not any(inode.writes for inode in disk.names.values())
    again = CrashingDisk(root)
    migrate(root, again)
    assert again.calls == []


def test_a_home_of_format_2_is_left_as_it_is(tmp_path):
    old = old_homes.unpack(V0_1_0, tmp_path / "home")
    (old.path / "aside").mkdir()
    (old.path / "jobs" / old.failed).rename(old.path / "aside" / old.failed)
    before = files_of(old.path)
    migrate(old.path)
    assert files_of(old.path) == before


def test_damaged_files_are_kept_and_hold_up_no_other_job(tmp_path):
    old = old_homes.unpack(EARLY_0_1_0, tmp_path / "home")
    jobs = old.path / "jobs"
    (jobs / old.running / "spec").write_bytes(b"\xc1 damaged")
    (jobs / old.failed / "outcome").write_bytes(b"")
    before = [files_of(jobs / job) for job in (old.running, old.failed)]
    migrate(old.path)
    assert [files_of(jobs / job) for job in (old.running, old.failed)] == before
    (file,) = codec.decode((jobs / old.finished / "outcome").read_bytes(), Outcome).files
    assert (file.start, file.size) == (0, len(old_homes.FINISHED_FILE[1]))


def test_a_replica_of_another_identity_stays_aside(tmp_path):
    old = old_homes.unpack(old_homes.SET_ASIDE, tmp_path / "home")
    (old.path / "identity").write_bytes(Identity.generate().seed)
    migrate(old.path)
    assert [path.name for path in (old.path / "aside").iterdir()] == [old.running]


def test_trusted_ids_and_unambiguous_prefixes_are_carried_over(tmp_path, caplog):
    old = old_homes.unpack(EARLY_0_1_0, tmp_path / "home")
    contact, absent = Identity.generate(), "ab" * 20
    SavedContacts(old.path / "contacts").save([Contact(contact.public, ("127.0.0.1", 1))])
    trust(old.path, absent, contact.id.hex()[:6], "nobody")
    migrate(old.path)
    assert set(json.loads((old.path / "trusted.json").read_text())[old.grid]) == {
        absent,
        contact.id.hex(),
    }
    assert "'nobody' was trusted" in caplog.text


def test_a_later_list_of_trusted_machines_is_not_widened(tmp_path):
    old = old_homes.unpack(EARLY_0_1_0, tmp_path / "home")
    trust(old.path, "all")
    (old.path / "trusted.json").write_text(json.dumps({old.grid: {}}))
    migrate(old.path)
    assert json.loads((old.path / "trusted.json").read_text()) == {old.grid: {}}


def test_a_spec_of_format_1_keeps_its_options_but_for_the_one_that_had_no_effect(tmp_path):
    old = old_homes.unpack(EARLY_0_1_0, tmp_path / "home")
    fields = msgspec.msgpack.decode(
        codec.decode((old.path / "jobs" / old.failed / "spec").read_bytes(), SignedSpec).payload
    )
    fields[11] = [3, 1.5, 60.0, 2, 1024, ["gpu"], 3, True, "2", True]
    payload = codec.encode(fields)
    spec = codec.decode(payload, JobSpec)
    assert (spec.name, spec.options) == (
        "failed.py",
        JobOptions(3, 1.5, 60.0, 2, 1024, ("gpu",), 3, strict=True, network=True),
    )
    assert is_format_1(payload)
    assert not is_format_1(codec.encode(spec))
    for damaged in (
        [*fields[:11], 5, *fields[12:]],
        [*fields[:11], ["x"] * 10, *fields[12:]],
        fields[:5],
        "text",
    ):
        with pytest.raises(codec.CodecError):
            codec.decode(codec.encode(damaged), JobSpec)
