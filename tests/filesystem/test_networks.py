"""Tests grid:// with complete peers, on simulated networks where some can't reach each other."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
import pytest
import trio

from grid.ipc.file_requests import Check, List, Read, Request, Unreachable, Write
from grid.peer.home import Home, JoinOptions
from simulations.host import PORT
from tests.security.lab import Lab, Machine, simulated

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def options(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep all machines from relaying."""
    monkeypatch.setattr("simulations.host.JoinOptions", partial(JoinOptions, relay=False))


async def ask(machine: Machine, request: Request) -> Any:
    answer = json.loads(await machine.ask("files", {"request": msgspec.msgpack.encode(request)}))
    if "error" in answer:
        raise OSError(*answer["error"])
    return answer["result"]


async def put(machine: Machine, path: str) -> int:
    (Home(machine.home).staging / f"file-{path}").write_text(path)
    return await ask(machine, Write(((path, f"file-{path}"),), overwrite=True))


async def ls(machine: Machine) -> tuple[list[str], bool]:
    rows, _, stale = await ask(machine, List("", -1))
    return [row[0] for row in rows], stale


async def refusal(machine: Machine, act: Callable[[Machine], Any]) -> str:
    with pytest.raises(OSError, match=r"grid \w+") as caught:
        await act(machine)
    return str(caught.value.strerror)


def histories(*machines: Machine) -> set[bytes]:
    replicas = (each.peer.files.node.group.replica for each in machines)
    return {replica.history for replica in replicas if replica is not None}


async def two_homes_and_a_vm(lab: Lab, vm_rank: int) -> list[Machine]:
    """Return a home's machine, the VM and the other home's. `vm_rank` ranks the VM's id."""
    homes = sorted((lab.machine() for _ in range(3)), key=lambda each: each.identity.id)
    vm = await lab.join(made=homes.pop(vm_rank))
    for home in homes:
        lab.network.move(home.name, lab.network.add_site(f"site-{home.name}").name)
        await lab.join(await vm.invite(), made=home)
    return [homes[0], vm, homes[1]]


@pytest.mark.parametrize("vm_rank", range(3))
def test_two_homes_that_write_at_once_share_one_catalogue(tmp_path, vm_rank: int) -> None:
    async def story(lab: Lab) -> None:
        a, vm, c = await two_homes_and_a_vm(lab, vm_rank)
        seen, copies = set(), []

        async def write(machine: Machine, path: str) -> None:
            copies.append(await put(machine, path))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, a, "a")
            nursery.start_soon(write, c, "c")
            while nursery.child_tasks:
                seen |= histories(a, vm, c)
                await trio.sleep(0.1)
        assert (len(seen), copies) == (1, [2, 2])
        for machine in (a, vm, c):
            assert await ls(machine) == (["a", "c"], False)
        await lab.soon(lambda: all(len(m.peer.files.node.holdings.copies) == 2 for m in (a, c)))

    simulated(story)(tmp_path)


@simulated
async def test_a_running_machine_is_named_and_never_given_up(lab: Lab) -> None:
    a, vm, c = await two_homes_and_a_vm(lab, 0)
    vm.peer.files.node.holdings.quota_bytes = 0
    assert await put(a, "a") == 1
    await lab.soon(c.peer.links.unreachable)
    report = await ask(c, Check())
    assert (report["unavailable"], report["stale"]) == (1, False)
    assert report["unreachable"] == await ask(c, Unreachable())
    (machine,) = report["unreachable"]
    assert machine["name"] == a.name
    assert machine["why"] == c.peer.links.unreachable()[a.identity.id]

    ((_, size, blob, *_),), _, _ = await ask(c, List("a", 0))
    vm.peer.files.node.holdings.quota_bytes = 1
    await trio.sleep(2)
    for act in (
        partial(ask, request=Read(blob, size, 0, size, "")),
        partial(ask, request=Check(accept_loss=True)),
        partial(put, path="c"),
    ):
        text = await refusal(c, act)
        assert f"{a.name} is running but can't be reached" in text
        assert "no room" not in text
        assert "--accept-loss" not in text


@simulated
async def test_a_machine_that_joined_and_reaches_nobody_neither_lists_nor_founds(lab: Lab) -> None:
    creator, joined = await lab.row("member")
    lab.split([creator], [joined])
    await lab.together(joined)
    assert await put(creator, "first") == 1
    for act in (ls, partial(put, path="second")):
        text = await refusal(joined, act)
        assert f"no answer from {creator.name}" in text
        assert "--accept-loss" not in text
    assert not histories(joined)
    # A listing waits for the others, as it must in the first seconds after a start.
    async with trio.open_nursery() as nursery:

        async def list_files() -> None:
            assert (await ls(joined))[0] == ["first"]

        nursery.start_soon(list_files)
        await trio.sleep(1)
        lab.network.heal()
        await joined.peer.mesh.connect(creator.identity.id, [(creator.name, PORT)])


@simulated
async def test_a_minority_begins_while_the_others_are_switched_off(lab: Lab) -> None:
    creator, *others = await lab.row("member", "member")
    for machine in others:
        await machine.kill()
    assert await ls(creator) == ([], True)
    assert await put(creator, "a") == 1
    assert await ls(creator) == (["a"], False)


@simulated
async def test_a_minority_begins_at_once_when_its_user_says_so(lab: Lab) -> None:
    creator, *others = await lab.row("member", "member")
    for machine in others:
        await machine.kill()
    report = await ask(creator, Check(create=True))
    assert (report["absent"], report["stale"]) == ([each.name for each in others], False)
    assert await put(creator, "a") == 1


@simulated
async def test_a_failed_transfer_is_not_blamed_on_the_disk(lab: Lab) -> None:
    a, b = await lab.row("member")

    async def broken(*_: object) -> bytes:
        raise ConnectionResetError

    b.peer.files.node.fetcher._read_unmeasured = broken
    assert f"could not be sent to {b.name}" in await refusal(a, partial(put, path="a"))
