"""Tests grid:// while machines join, leave or are cut off, and while their disks corrupt data."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest
import trio

from grid.filesystem.catalogue import Catalogue
from grid.filesystem.holdings import TRUST_S, Holdings
from grid.filesystem.peers import each
from grid.filesystem.repair import ROUND_S
from grid.ipc import file_requests
from grid.ipc.control_client import ControlError
from tests.filesystem.world import Host, World, succeeds, until

SOME = {f"d/{number}": b"%d" % number * 99 for number in range(20)}


async def quiet(text: str) -> None:
    pass


async def test_a_grid_without_files_pays_nothing(world: World, autojump_clock) -> None:
    a, _ = await world.add(2)
    assert await a.files() == {}
    world.messages = 0
    await trio.sleep(3600)
    assert (world.messages, list(world.root.glob("*/files"))) == (0, [])


@pytest.mark.slow
async def test_of_three_who_race_to_write_the_first_file_one_wins(
    world: World, autojump_clock
) -> None:
    hosts, winners = await world.add(3), []

    async def claim(host: Host) -> None:
        if await succeeds(host.put({"lock": host.id}, overwrite=False)):
            winners.append({"lock": host.id})

    await each(hosts, claim)
    assert winners == [await hosts[0].files()]


async def test_catalogues_that_were_founded_apart_become_one(world: World, autojump_clock) -> None:
    a, b = await world.add(2)
    b.side = 1
    await a.put({"a": b"a", "both": b"1"})
    await b.put({"b": b"b", "both": b"2"})
    await world.heal()
    found = await b.files()
    assert [path.split(".")[0] for path in found] == ["a", "b", "both", "lost+found/both"]
    assert sorted(found.values()) == [b"1", b"2", b"a", b"b"]


@pytest.mark.slow
@pytest.mark.parametrize("survivor", range(3))
async def test_any_one_of_three_can_read_all_that_was_put(
    world: World, autojump_clock, survivor: int
) -> None:
    hosts = await world.add(3)
    assert await hosts[0].put(SOME) == 3
    last = hosts.pop(survivor)
    for host in hosts:
        host.kill()
    with trio.fail_after(5):
        assert await last.files() == SOME


@pytest.mark.slow
async def test_both_sides_of_a_partition_write_and_only_the_majority_decides(
    world: World, autojump_clock
) -> None:
    a, _, c = await world.add(3)
    await a.put({"old": b"0", "moved": b"1", "changed": b"2"})
    c.side = 1
    await a.ask(file_requests.Remove(("old",), recursive=False))
    await a.put({"lock": b"a"}, overwrite=False)
    await c.put({"changed": b"3"})
    await c.ask(file_requests.Rename("moved", "there", overwrite=True, replace=False, copy=False))
    with pytest.raises(BlockingIOError):
        await c.put({"lock": b"c"}, overwrite=False)
    await world.heal()
    assert await a.files() == await c.files() == {"lock": b"a", "changed": b"3", "there": b"1"}


@pytest.mark.slow
async def test_a_minority_opens_no_branch_while_the_others_run_an_incompatible_release(
    world: World, autojump_clock
) -> None:
    a, b, c = await world.add(3)
    await a.put(SOME)
    c.side, world.is_gap = 1, True
    with pytest.raises(OSError, match="incompatible"):
        await c.put({"new": b""})
    a.kill()
    b.kill()
    await c.put({"new": b""})


@pytest.mark.slow
async def test_a_survivor_rebuilds_with_new_machines(world: World, autojump_clock) -> None:
    a, b, c = await world.add(3)
    await a.put(SOME)
    a.kill()
    b.kill()
    d, e = await world.add(2)
    await until(lambda: d.held == e.held == len(SOME))
    c.kill()
    await d.ask(file_requests.Check(accept_loss=True))
    await d.put({"new": b""}, overwrite=False)
    assert await e.files() == SOME | {"new": b""}


@pytest.mark.slow
async def test_after_a_power_cut_one_comes_back_long_before_the_others(
    world: World, autojump_clock
) -> None:
    hosts = await world.add(3)
    await hosts[0].put(SOME)
    for host in hosts:
        host.kill()
    await trio.sleep(1)
    assert await (await hosts[2].start()).files() == SOME
    await hosts[2].put({"early": b"bird"})
    for host in hosts[:2]:
        await host.start()
    for host in hosts * 3:
        assert await host.files() == SOME | {"early": b"bird"}
        await trio.sleep(0.5)
    await world.heal()


@pytest.mark.slow
@pytest.mark.parametrize("restart", [False, True])
async def test_those_who_handed_the_names_on_do_not_vouch_for_an_old_log(
    world: World, autojump_clock, restart: bool
) -> None:
    old, *former = await world.add(3)
    await old.put({"a": b"a"})
    old.kill()
    later = await world.add(3)
    await until(lambda: all(host.node.group.replica for host in later))
    for host in former:
        await host.service.leave(quiet, strict=True)
    await until(lambda: not any(host.node.group.replica for host in former))
    await later[0].put({"lock": b"first"}, overwrite=False)
    for host in later:
        host.side = 1
    for host in former if restart else ():
        host.kill()
        await trio.sleep(1)
        await host.start()
    await (await old.start()).put({"b": b"b"})
    await trio.sleep(ROUND_S)
    rows, _, stale = await old.ask(file_requests.List("", -1))
    assert ([row[0] for row in rows], stale) == (["a", "b"], True)
    with pytest.raises(BlockingIOError):
        await old.put({"lock": b"second"}, overwrite=False)
    await world.heal()
    assert await old.files() == {"a": b"a", "b": b"b", "lock": b"first"}


async def test_a_branch_does_not_wait_for_revoked_voters(world: World, autojump_clock) -> None:
    survivor, *others = await world.add(3)
    await survivor.put({"a": b"a"})
    for host in others:
        host.kill()
    await survivor.put({"b": b"b"})
    with pytest.raises(BlockingIOError):
        await survivor.put({"lock": b"first"}, overwrite=False)
    survivor.node.peers.members.revoked = lambda: [host.id for host in others]
    await world.heal()
    await survivor.put({"lock": b"first"}, overwrite=False)


@pytest.mark.slow
async def test_a_branch_is_not_confirmed_twice_by_the_same_machines(
    world: World, autojump_clock
) -> None:
    survivor, *first = await world.add(3)
    await survivor.put({"a": b"a"})
    for host in first:
        host.kill()
    await survivor.put({"b": b"b"})
    later = await world.add(5)
    await survivor.put({"c": b"c"})
    # The catalogue has branched, and this peer dies while the branch is still waiting for the hosts
    # in `first` to return.
    survivor.kill()
    await until(lambda: all(host.node.group.replica for host in later))
    for host in first:
        await host.start()
        await until(lambda host=host: host.node.group.replica is None)
    await world.heal()
    await later[0].put({"d": b"d"})
    for host in later:
        host.kill()
    await (await survivor.start()).put({"e": b"e"})
    await trio.sleep(ROUND_S)
    rows, _, stale = await survivor.ask(file_requests.List("", -1))
    assert ([row[0] for row in rows], stale) == (list("abce"), True)
    for host in later:
        await host.start()
    await world.heal()
    assert list(await survivor.files()) == list("abcde")


@pytest.mark.slow
async def test_copies_spread_as_the_grid_grows_and_are_made_anew_as_it_shrinks(
    world: World, autojump_clock
) -> None:
    hosts = await world.add(1)
    await hosts[0].put(SOME)
    hosts += await world.add(5)
    await until(
        lambda: (
            sum(host.held for host in hosts) == 60 and all(8 <= host.held <= 12 for host in hosts)
        )
    )
    hosts.pop(0).kill()
    hosts.pop(0).kill()
    await until(lambda: sum(host.held for host in hosts) == 60)
    hosts.pop().kill()
    hosts.pop().kill()
    assert await hosts[0].files() == SOME


@pytest.mark.slow
async def test_a_last_copy_does_not_wait_for_the_others_to_come_back(
    world: World, autojump_clock
) -> None:
    hosts = await world.add(5)
    await hosts[0].put({"x": b"precious"})
    for host in [host for host in hosts if host.held and not host.node.group.replica.has_lease()][
        :2
    ]:
        host.kill()
    await trio.sleep(ROUND_S + 1)
    assert sum(host.held for host in hosts if host.running) == 2


async def test_a_copy_that_cannot_be_synced_is_not_promised_and_takes_no_room(
    world: World, autojump_clock, monkeypatch
) -> None:
    (a,) = await world.add(1, quota_bytes=20 * 4096)

    def sync(disk: object, path: Path) -> None:
        if path.read_bytes() == SOME["d/7"]:
            raise OSError("a bad sector")

    with monkeypatch.context() as patch:
        patch.setattr("grid.storage.blobs.disk.sync_file", sync)
        assert not await succeeds(a.put(SOME))
    assert a.held == len(SOME) - 1
    await a.put({"last": b"fits"})


@pytest.mark.slow
async def test_a_full_grid_refuses_until_a_removal_has_freed_space(
    world: World, autojump_clock
) -> None:
    a, b = await world.add(2, quota_bytes=20 * 4096)
    await a.put(SOME | {"same": SOME["d/0"]})
    with pytest.raises(OSError, match="--storage"):
        await a.put({"more": b"x"})
    await b.ask(file_requests.Remove(("d",), recursive=True))
    await until(lambda: a.held == b.held == 1)
    assert len(a.blobs()) == len(b.blobs()) == 1
    await a.put({"more": b"x"})
    assert await b.files() == {"more": b"x", "same": SOME["d/0"]}


async def test_content_that_is_put_again_while_it_is_being_freed_stays(
    world: World, autojump_clock
) -> None:
    (a,) = await world.add(1)
    await a.put(SOME)
    await trio.sleep(60)
    decided_s, blobs = trio.current_time(), list(a.node.holdings.copies)
    await a.put({"again": SOME["d/0"]})
    await trio.sleep(60)
    await a.node.holdings.release(blobs, decided_s)
    assert [path.read_bytes() for path in a.blobs()] == [SOME["d/0"]]


def rot(path: Path, at: int) -> None:
    before = path.stat()
    path.chmod(0o644)
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"rotten", at)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.slow
async def test_a_file_whose_every_copy_has_rotted_is_pieced_together(
    world: World, autojump_clock, monkeypatch
) -> None:
    # Real bit rot doesn't change a file's ctime, so hide the change that this test makes.
    monkeypatch.setattr(Holdings, "stamp", lambda self, blob: self.copies[blob].stamp)
    hosts, data = await world.add(2), world.rng.randbytes(2 << 20)
    await hosts[0].put({"big": data})
    for number, host in enumerate(hosts):
        rot(host.blobs()[0], number << 20)
    (reader,) = await world.add(1, quota_bytes=0)
    assert await reader.files() == {"big": data}
    await reader.ask(file_requests.Check(scrub=True))
    assert [path.read_bytes() for host in hosts for path in host.blobs()] == [data, data]


@pytest.mark.slow
async def test_the_last_copy_rots_and_is_never_read(world: World, autojump_clock) -> None:
    (a,) = await world.add(1)
    await a.put({"x": b"precious"})
    rot(a.blobs()[0], 0)
    await trio.sleep(TRUST_S)
    with pytest.raises(OSError, match="good copy"):
        await a.files()
    assert (await a.ask(file_requests.Check(scrub=True)))["examples"] == ["x"]


async def test_the_only_holder_leaves(world: World, autojump_clock) -> None:
    (a,) = await world.add(1)
    await a.put(SOME)
    with pytest.raises(ControlError, match="20 of the files"):
        await a.service.leave(quiet, strict=True)
    (b,) = await world.add(1)
    with trio.fail_after(20):
        await a.service.leave(quiet, strict=True)
    a.kill()
    await b.put({"new": b""}, overwrite=False)
    assert await b.files() == SOME | {"new": b""}


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(2, 40))]
)
async def test_whatever_happens_what_was_acknowledged_stays(
    world: World, autojump_clock, seed: int, monkeypatch
) -> None:
    rng = random.Random(seed)
    hosts = await world.add(rng.randint(2, 7))
    # Depending on the seed, no host, every host, or every host but one has only the worker role.
    world.workers = {host.id for host in hosts[seed % 4 // 2 :] if seed % 2}
    kept, removed, calm = {}, [], trio.Event()

    dots: dict[str, set] = {}
    write = Catalogue._write

    def noted(state: Catalogue, operation, dot):
        for path, _ in operation.files:
            dots.setdefault(path, set()).add(dot)
        return write(state, operation, dot)

    monkeypatch.setattr(Catalogue, "_write", noted)

    async def storm() -> None:
        for _ in range(14):
            await trio.sleep(rng.choice((0.02, 0.5, 3, 18, 25)))
            host = rng.choice(hosts[1:])
            if rng.random() < 0.5:
                for host in hosts:
                    host.side = rng.randrange(2)
            elif host.running:
                host.kill()
            else:
                await host.start()
        calm.set()

    world.nursery.start_soon(storm)
    while not calm.is_set():
        host, name = rng.choice([host for host in hosts if host.running]), rng.randbytes(4).hex()

        async def act(host: Host = host, name: str = name) -> None:
            if kept and rng.random() < 0.3:
                del kept[name := rng.choice(list(kept))]
                if await succeeds(host.ask(file_requests.Remove((name,), recursive=False))):
                    removed.append(name)
            elif await succeeds(host.put({name: name.encode()})):
                kept[name] = name.encode()

        host.node.supervisor.start_soon(act)
        await trio.sleep(rng.random() * 4)
    for host in hosts:
        if not host.running:
            await host.start()
    await world.heal()
    await trio.sleep(30)
    found = await hosts[0].files()
    assert kept
    assert kept.items() <= found.items()
    # This is a known limitation. A write that is retried across a network split is recorded on both
    # sides, and a later removal undoes only one of the two records.
    assert not [name for name in removed if name in found and len(dots[name]) == 1]
