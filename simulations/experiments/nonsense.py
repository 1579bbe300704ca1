"""Generates messages that no honest peer would send. Each field is well formed, but the fields
rarely fit together.

Most bytes and numbers are taken from the running simulation, such as the ids of jobs and peers, so
that many messages get past the first check. Signed parts carry a valid signature of the sender.
Values are generated from their types, so new messages and fields need no change here.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Mapping, Sequence
from functools import cache
from types import MappingProxyType
from typing import Any, Final

import msgspec
from msgspec import inspect

from dht.core.identity import Identity
from grid.ipc import frames, wire
from grid.protocol import codec, signed
from grid.protocol.gossip.announcements import sign_announcement
from grid.protocol.messages import Announcement, AnyMessage, Mail, Relay
from grid.protocol.signed import Completion, Declaration, Grant, Signed
from grid.replication.raft.messages import RaftMessage, decode, encode
from grid.replication.state import events

NUMBERS: Final = (
    0,
    0,
    0,
    1,
    1,
    2,
    3,
    5,
    10,
    -1,
    64,
    1 << 16,
    1 << 31,
    1 << 40,
    (1 << 63) - 1,
    -(1 << 63),
    (1 << 64) - 1,
)
FLOATS: Final = (0.0, 1.0, -1.0, 1e-300, 1e300, float("inf"), float("nan"))
TEXTS: Final = (
    "",
    "a",
    "[/x]",
    "caf\udce9",
    "\ud83d",
    "\0",
    "../../x",
    "/",
    "running",
    "finished",
    "x" * 70_000,
    "poll",
    "show",
)
ITEMS_MAX: Final = 3
SIGNED: Final[dict[type, str]] = {
    Grant: signed.GRANT_DOMAIN,
    Declaration: signed.DECLARATION_DOMAIN,
    Completion: signed.COMPLETION_DOMAIN,
}

_type_info = cache(inspect.type_info)


class Nonsense:
    """Generates values for one sender."""

    def __init__(
        self,
        rng: random.Random,
        identity: Identity,
        known: Sequence[bytes],
        structs: Sequence[Any] = (),
        named: Mapping[str, Sequence[Any]] = MappingProxyType({}),
    ) -> None:
        """The arguments supply meaningful values from the simulation.

        `known` has byte strings. `structs` has whole values, which are preferred for fields of
        their types. `named` has the values that are preferred for fields of a given name, if the
        type matches.
        """
        self._rng = rng
        self._identity = identity
        self._known = list(known)
        self._structs = list(structs)
        self._named = named

    def message(self, kind: Any = AnyMessage) -> Any:
        """Return one message of this type, or of one type in this union."""
        return self._of(_type_info(kind))

    def _of(self, type_: Any) -> Any:
        rng = self._rng
        match type_:
            case inspect.StructType():
                return self._struct(type_)
            case inspect.UnionType():
                return self._of(rng.choice(type_.types))
            case inspect.IntType():
                fitting = [
                    n
                    for n in NUMBERS
                    if (type_.ge is None or n >= type_.ge) and (type_.le is None or n <= type_.le)
                ]
                return rng.choice(fitting)
            case inspect.FloatType():
                return rng.choice(FLOATS)
            case inspect.BoolType():
                return rng.random() < 0.5
            case inspect.StrType():
                return rng.choice(TEXTS)[: type_.max_length]
            case inspect.BytesType():
                lowest, most = (
                    type_.min_length or 0,
                    type_.max_length if type_.max_length is not None else 1 << 20,
                )
                meant = [each for each in self._known if lowest <= len(each) <= most]
                return (
                    rng.choice(meant)
                    if meant and rng.random() < 0.9
                    else rng.randbytes(min(most, max(lowest, 32)))
                )
            case inspect.VarTupleType() | inspect.ListType():
                return tuple(self._of(type_.item_type) for _ in range(rng.randrange(ITEMS_MAX + 1)))
            case inspect.TupleType():
                return tuple(map(self._of, type_.item_types))
            case inspect.DictType():
                return {
                    self._of(type_.key_type): self._of(type_.value_type)
                    for _ in range(rng.randrange(ITEMS_MAX))
                }
            case inspect.LiteralType():
                return rng.choice(type_.values)
            case inspect.EnumType():
                return rng.choice(list(type_.cls))
            case inspect.AnyType():
                return rng.choice((None, 1, "x", b"x", [1], {"a": 1}))
            case inspect.NoneType():
                return None
        raise TypeError(f"no nonsense of type {type_}")

    def _struct(self, type_: inspect.StructType) -> Any:
        rng = self._rng
        cls: Any = type_.cls
        whole = [each for each in self._structs if type(each) is cls]
        if whole and rng.random() < 0.8:
            return rng.choice(whole)
        if cls is Signed and rng.random() < 0.95:
            value = self._of(_type_info(kind := rng.choice(list(SIGNED))))
            return signed.sign(value, SIGNED[kind], self._identity)
        made = cls(**{field.name: self._field(field) for field in type_.fields})
        if cls is Announcement and rng.random() < 0.9:
            return sign_announcement(
                msgspec.structs.replace(made, leader=bytes(self._identity.id)), self._identity
            )
        if cls is Mail and rng.random() < 0.95:
            return msgspec.structs.replace(made, data=self._raft())
        if cls is Relay and rng.random() < 0.95:
            return msgspec.structs.replace(made, header=self._frame())
        return made

    def _field(self, field: inspect.Field) -> Any:
        meant = [each for each in self._named.get(field.name, ()) if _fits(each, field.type)]
        return (
            self._rng.choice(meant) if meant and self._rng.random() < 0.9 else self._of(field.type)
        )

    # ---- honest values with a fault ----

    def twist(self, value: Any) -> Any:
        """Return the value with one part changed, at any depth, and with its signatures renewed."""
        if isinstance(value, Signed):
            for kind, domain in SIGNED.items():
                with contextlib.suppress(codec.CodecError):
                    return signed.sign(
                        self.twist(codec.decode(value.payload, kind)), domain, self._identity
                    )
        if isinstance(value, Mail) and self._rng.random() < 0.95:
            return msgspec.structs.replace(value, data=encode(self.twist(decode(value.data))))
        type_ = _type_info(type(value))  # type: ignore[arg-type]
        assert isinstance(type_, inspect.StructType)
        if not type_.fields:
            return value
        field = self._rng.choice(type_.fields)
        return msgspec.structs.replace(
            value, **{field.name: self._twisted(getattr(value, field.name), field.type)}
        )

    def _twisted(self, value: Any, type_: Any) -> Any:
        rng = self._rng
        if isinstance(value, msgspec.Struct):
            return self.twist(value)
        if isinstance(value, tuple) and value and rng.random() < 0.9:
            at = rng.randrange(len(value))
            item = (
                type_.item_type if isinstance(type_, inspect.VarTupleType) else type_.item_types[at]
            )
            if isinstance(type_, inspect.VarTupleType) and rng.random() < 0.3:
                return (*value, value[at]) if rng.random() < 0.5 else value[:at] + value[at + 1 :]
            return (*value[:at], self._twisted(value[at], item), *value[at + 1 :])
        if isinstance(value, int) and not isinstance(value, bool) and rng.random() < 0.7:
            return value + rng.choice((-1, 1, 2))
        return self._of(type_)

    def _raft(self) -> bytes:
        message = self.message(RaftMessage)
        if entries := getattr(message, "entries", ()):
            told = tuple(events.encode(self.message(tuple[events.JobEvent, ...])) for _ in entries)
            replaced = tuple(
                msgspec.structs.replace(e, data=data) for e, data in zip(entries, told, strict=True)
            )
            message = msgspec.structs.replace(message, entries=replaced)
        return encode(message)

    def _frame(self) -> bytes:
        return frames.encode(self.message(self._rng.choice((wire.FromChild, wire.ToChild))))[
            frames.PREFIX.size :
        ]


def _fits(value: Any, type_: Any) -> bool:
    return (isinstance(value, int) and isinstance(type_, inspect.IntType)) or (
        isinstance(value, bytes) and isinstance(type_, inspect.BytesType)
    )
