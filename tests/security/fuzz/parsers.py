"""Checks that, for any input, each parser either returns or raises its documented error.

Message types and their decoders are discovered automatically. Parsers with their own code are
listed in this file.
"""

from __future__ import annotations

import json
import pickle
import random
import re
import resource
import stat
import tarfile
import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from cli.display.terminal import Filter, Screen
from dht import interfaces
from dht.address import parse_address
from dht.core import codec as plain_codec
from dht.core import datagram
from dht.core.identity import Identity
from dht.core.invite import Invite, InviteError
from dht.core.rates import source_of
from dht.core.roster import Roster
from dht.core.statements import Statement
from grid import msgpack
from grid.filesystem import catalogue
from grid.filesystem.events import Event
from grid.ipc import control_client, frames
from grid.ipc.answers.jobs import Description, JobRow
from grid.ipc.answers.values import Hash
from grid.ipc.control_client import plain
from grid.peer.members.profile import Runs, read_info
from grid.peer.network.locations import Location
from grid.protocol import answers, codec, messages
from grid.protocol.errors import RefusedError
from grid.protocol.job import Outcome
from grid.replication.journal import format as journal
from grid.replication.raft import messages as raft
from grid.replication.state import events, snapshot
from grid.scheduler.summary import unpack_outcome, unpack_shown
from grid.scheduler.verify import differences
from grid.storage.blobs.manifest import Manifest
from grid.transport import compression, noise
from grid.transport.codes.code import MistypedCode, ShortCode
from grid.transport.codes.exchange import KeyExchange, SharedKey
from grid.transport.errors import HandshakeError
from grid.transport.hello import Hello
from grid.transport.paths import messages as paths
from grid.worker import result_hashes, tarball
from tests.security.fuzz.inputs import ESCAPES, Inputs, modules, mutated, structs
from tests.transport.support import Grid
from tests.transport.test_codes import CODE
from tests.transport.test_join import invite_to

KEY = Identity(bytes(32))
SEGMENT = result_hashes.join([pickle.dumps({"a": [1.5, b"x" * 8, 1 << 70]}, 5)] * 2)
MUTATIONS = 8
"""The number of inputs that are derived from one valid value, including the value itself."""
GROWTH_MIB_MAX = 100
HARMLESS = re.compile(r"\x1b(\[[0-9;:]*m|\[\d*[ACDFGK]|\[0?J|\[\?25[hl]|D)")
HARMFUL = re.compile("[\x00-\x07\x0b\x0c\x0e-\x1f\x7f-\x9f\udc80-\udc9f\u202a-\u202e\u2066-\u2069]")


class Parser(NamedTuple):
    make: Callable[[Inputs], bytes]
    parse: Callable[[bytes], object]
    refusal: Any = codec.CodecError


def _of(kind: Any) -> Callable[[Inputs], bytes]:
    return lambda inputs: inputs.encoded(kind)


def _json(kind: Any) -> Callable[[Inputs], bytes]:
    return lambda inputs: json.dumps(plain(inputs.message(kind)), default=repr).encode()


def _terminal(data: bytes) -> None:
    stream, cut = Filter(Screen()), sum(data) % (len(data) + 1)
    shown = stream.feed(data[:cut]) + stream.feed(data[cut:])
    assert shown == Filter(Screen()).feed(data)
    assert not HARMFUL.search(HARMLESS.sub("", shown.decode(errors="surrogateescape")))


def _handshake(data: bytes) -> None:
    state = noise.HandshakeState(
        initiator=False, prologue=b"", static=KEY.public, ephemeral=KEY.public
    )
    state.read_message(data[:32])
    state.write_message()
    state.read_message(data[32:])


def _host(data: bytes) -> None:
    """Pass a host that another member has named to everything that examines one."""
    address = data.decode("latin-1"), 4743
    source_of(address[0])
    interfaces.is_near(address[0])
    if paths.is_endpoint(address):
        assert codec.decode(codec.encode(address), paths.Endpoint) == address


def _catalogue_log(data: bytes) -> None:
    state = catalogue.Catalogue()
    for index, event in enumerate(plain_codec.decode(data, list[Event])):
        state.apply(event, (b"", index))


def _journal(inputs: Inputs) -> bytes:
    chain = journal.Chain()
    return b"".join(chain.frame(inputs.message(bytes)) for _ in range(3))


def _archive(inputs: Inputs) -> bytes:
    """Return an archive with unusual headers but valid checksums, which random damage can't
    give.
    """
    choose, data = inputs._rng.choice, b""
    for _ in range(3):
        member = tarfile.TarInfo(choose(("a", "a/b", "c", "", "../out", "ü" * 99, "ü\0")))
        member.type, member.linkname = choose((b"0", bytes([choose(b"1234567LKSxg")]))), ".."
        member.size, member.mode = choose((0, 9, 512, 1 << 32)), choose((0o644, 0o6755))
        field = choose(
            (
                "mtime",
                "size",
                "path",
                "hdrcharset",
                "GNU.sparse.map",
                "GNU.sparse.size",
                "GNU.sparse.realsize",
            )
        )
        member.pax_headers = {
            field: choose(("1", "-1536", "nan", "1e400", "9" * 30, "0,9", "../out"))
        }
        data += member.tobuf() + bytes(512 * bool(member.size))
    return data


def _unpack(folder: Path, data: bytes) -> None:
    (folder / "archive").write_bytes(data)
    try:
        tarball.unpack(folder / "archive", folder / "job" / "code")
    finally:
        assert [path.name for path in (folder / "job").iterdir()] == ["code"]
        for status in (path.lstat() for path in (folder / "job").rglob("*")):
            assert stat.S_ISDIR(status.st_mode) or (
                status.st_mode & ~0o777 == stat.S_IFREG and status.st_size <= len(data)
            )


def parsers(folder: Path) -> dict[str, Parser]:
    """Return all parsers by name."""

    def manifest(data: bytes) -> None:
        (folder / "manifest").write_bytes(data)
        Manifest.read(folder / "manifest")

    found = {
        name: Parser(
            _of(kind),
            partial((plain_codec if name.startswith("dht") else codec).decode, type_=kind),
        )
        for name, kind in structs().items()
    }
    for module in modules():
        for name, value in vars(module).items():
            if isinstance(value, msgpack.Decoder):
                found[f"{module.__name__}.{name}"] = Parser(
                    _of(value._type), value.decode, ValueError
                )
    for method, shape in (answers._SHAPES | {"jobs": list[JobRow]}).items():
        found[f"answer {method}"] = Parser(
            _json(shape), lambda data, method=method: codec.encode(answers.read(method, data))
        )
    invite = invite_to(Grid(), ("desk", 4743)).encode().encode()
    element = b"A" + KEY.public  # A public key is a valid point for SPAKE2 too.
    return found | {
        "messages": Parser(_of(messages.AnyMessage), messages.decode),
        "raft": Parser(_of(raft.RaftMessage), raft.decode),
        "events": Parser(_of(tuple[events.JobEvent, ...]), events.decode),
        "snapshot": Parser(_of(snapshot._Snapshot), snapshot.decode_state),
        "catalogue log": Parser(_of(list[Event]), _catalogue_log),
        "roster": Parser(
            _of(tuple[Statement, ...]),
            partial(Roster(KEY.public, KEY.public).take, now_s=1, vouched=True),
        ),
        "results": Parser(
            lambda _: SEGMENT, lambda data: result_hashes.split(data, 2), RefusedError
        ),
        "differences": Parser(
            lambda _: SEGMENT, lambda data: differences.explain(SEGMENT, data.ljust(32)), ()
        ),
        "journal": Parser(
            _journal, lambda data: (journal.Frames(data).damage(), journal.unpack_mark(data)), ()
        ),
        "info": Parser(
            _of(
                tuple[str, bytes, int, int, tuple[bytes, ...], str, str, str, str, bool, bool, Runs]
            ),
            read_info,
        ),
        "hello": Parser(
            _of(Hello),
            partial(Grid().credentials(1).read, remote_static=KEY.public),
            HandshakeError,
        ),
        "noise": Parser(lambda inputs: inputs.message(bytes) * 4, _handshake, noise.NoiseError),
        "datagram": Parser(
            lambda inputs: datagram.seal(KEY.public, KEY, inputs.message(datagram.Packet)),
            datagram.parse,
            (codec.CodecError, datagram.OtherVersion),
        ),
        "frames": Parser(
            lambda inputs: frames.encode(inputs.message(control_client.Request)),
            lambda data: list(frames.FrameReader(control_client.request_decoder).feed(data)),
            frames.FrameError,
        ),
        "invite": Parser(
            lambda _: invite, lambda data: Invite.decode(data.decode("latin-1")), InviteError
        ),
        "short code": Parser(
            lambda _: CODE.text.encode(),
            lambda data: ShortCode.parse(data.decode("latin-1")),
            MistypedCode,
        ),
        "short code element": Parser(
            lambda _: element, lambda data: KeyExchange(CODE, inviting=True).finish(data), ()
        ),
        "short code sealed invite": Parser(
            lambda _: SharedKey(KEY.public).encrypt(invite.decode()),
            lambda data: SharedKey(KEY.public).decrypt(data),
            (),
        ),
        "address": Parser(
            lambda _: b"[::1]:4743", lambda data: parse_address(data.decode("latin-1")), ()
        ),
        "host": Parser(lambda _: b"fe80::1%eth0", _host, ()),
        "path request": Parser(_of(paths.Request), partial(codec.decode, type_=paths.Request)),
        "path note": Parser(_of(paths.Note), partial(codec.decode, type_=paths.Note)),
        "location": Parser(_of(Location), lambda data: codec.decode(data, Location).checked()),
        "manifest": Parser(
            _json(list[tuple[str, int, Hash, int, tuple[int, float]]]), manifest, ValueError
        ),
        "archive": Parser(_archive, partial(_unpack, folder), (RefusedError, OSError)),
        "chunk": Parser(
            lambda _: zlib.compress(bytes(9_999)), partial(compression.decompress, length=999), ()
        ),
        "outcome": Parser(lambda inputs: zlib.compress(inputs.encoded(Outcome)), unpack_outcome),
        "shown": Parser(lambda inputs: zlib.compress(_json(Description)(inputs)), unpack_shown, ()),
        "terminal": Parser(
            lambda _: f"{ESCAPES}\x1b[1;31mü\x1b[A\x1bP$q\x1b\\\x1b(0\x1b[6n".encode(),
            _terminal,
            (),
        ),
    }


def run(folder: Path, count: int, seed: int, only: str = "") -> tuple[dict[str, int], list[str]]:
    """Divide `count` inputs among the parsers. Return statistics and each parser's first
    failure.
    """
    table, faults = parsers(folder), dict[str, str]()
    figures = {"parsers": len(table), "inputs": 0, "accepted": 0}
    before_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    for name, parser in table.items():
        rng = random.Random(f"{seed} {name}")
        inputs = Inputs(rng, KEY, [b"", bytes(32), KEY.id, KEY.public])
        for number in range(-(-count // len(table)) if only in name else 0):
            if number % MUTATIONS == 0:
                whole = parser.make(inputs)
            data = mutated(rng, whole) if number % MUTATIONS else whole
            figures["inputs"] += 1
            try:
                parser.parse(data)
                figures["accepted"] += 1
            except parser.refusal:
                pass
            except Exception as error:
                faults.setdefault(
                    name,
                    f"--count {count} --seed {seed} --only {name!r}: {error!r:.200} for {data!r:.200}",
                )
    figures["growth_mib"] = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib) >> 10
    return figures, [
        *faults.values(),
        *["memory grew too much"] * (figures["growth_mib"] > GROWTH_MIB_MAX),
    ]
