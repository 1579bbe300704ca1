"""Tests the limit on the files that a peer keeps because it has read them from grid://."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from cli.commands import fs
from grid.filesystem.node import TIDY_S
from grid.ipc import file_requests
from grid.storage import read_cache
from grid.storage.hard_links import HardLinks
from tests.cli import run_command
from tests.filesystem.world import Host, World, until

pytestmark = pytest.mark.slow


SIZE = 100 << 10
FILES = {name: name.encode() * SIZE for name in "abcde"}


@pytest.fixture(autouse=True)
def room_for_two_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_cache, "LIMIT_BYTES_MIN", 2 * SIZE)


async def laptop_beside_files(world: World) -> Host:
    (server,), (laptop,) = await world.add(1), await world.add(1, quota_bytes=0)
    await server.put(FILES)
    return laptop


async def read(host: Host, name: str) -> Path:
    ((_, size, blob, *_),), _, _ = await host.ask(file_requests.List(name, 0))
    return Path(await host.ask(file_requests.Read(blob, size, 0, size, "")))


async def kept(host: Host) -> str:
    """Return the names of the files that are on the host's disk once its readers are done."""
    await trio.sleep(3 * TIDY_S)
    return "".join(sorted(path.read_text()[0] for path in host.blobs()))


async def test_least_recently_read_files_go_and_fsck_shows_the_rest(
    world: World,
    autojump_clock,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    laptop = await laptop_beside_files(world)
    paths = [await read(laptop, name) for name in "abcdea"]
    await laptop.node.cache.trim(())
    assert all(path.exists() for path in paths), "a reader may not have opened its file yet"
    assert await kept(laptop) == "ae"
    server = next(host for host in world.hosts.values() if host is not laptop)
    report = await server.ask(file_requests.Check())
    assert {
        row["id"]: (row["cache_bytes"], row["cache_limit_bytes"]) for row in report["peers"]
    } == {
        laptop.id.hex(): (2 * SIZE, 2 * SIZE),
        server.id.hex(): (0, (1 << 30) // 10),
    }
    monkeypatch.setattr(fs.fs_link, "ask", lambda request: report)
    run_command(fs.fsck)
    assert f"{fs.format_size(2 * SIZE)} of {fs.format_size(2 * SIZE)}" in capsys.readouterr().out
    assert await laptop.files() == FILES


async def test_restarted_peer_still_limits_what_it_read_before(
    world: World, autojump_clock
) -> None:
    laptop = await laptop_beside_files(world)
    await laptop.files()
    laptop.kill()
    await trio.sleep(1)
    await laptop.start()
    assert len(await kept(laptop)) == 2


async def test_files_that_a_job_uses_stay_until_it_ends(world: World, autojump_clock) -> None:
    laptop = await laptop_beside_files(world)
    (laptop.home / "job").mkdir()
    links = HardLinks(laptop.home / "job" / "lent", laptop.service.relinked)
    for name in "abcde":
        lent = await links.expose(await read(laptop, name))
        if name in "abc":
            links.name(bytes.fromhex(lent.name), name)
    assert await kept(laptop) == "abc"
    await links.aclose()
    assert await kept(laptop) == "bc"


async def test_cached_files_that_become_copies_stay(world: World, autojump_clock) -> None:
    laptop = await laptop_beside_files(world)
    await laptop.files()
    laptop.node.holdings.quota_bytes = 1 << 30
    await until(lambda: laptop.held == len(FILES))
    assert await kept(laptop) == "abcde"
    assert laptop.node.cache.used_bytes == 0
