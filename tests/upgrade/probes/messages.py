"""Describe what peers send each other: each type's layout and sample bytes, and signed samples.

Types are found by walking PACKAGES, so that a new one can't be forgotten. A sample has a different
value in each field, and no field is left at its default.
"""

from __future__ import annotations

import importlib
import itertools
import json
import pkgutil
import random
import types
import typing
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect as kinds

from dht.core import datagram, invite, statements
from dht.core.identity import Identity
from dht.core.membership import Membership, Role
from grid.protocol import codec
from grid.transport import frames

Facts = Iterator[tuple[str, Any]]
PACKAGES = (
    "dht.core",
    "grid.filesystem",
    "grid.protocol",
    "grid.replication.raft",
    "grid.replication.state",
    "grid.transport",
)
MODULES = ("grid.scheduler.verify.trust", "grid.storage.blobs.manifest")
LIMITS = ("ge", "gt", "le", "lt", "min_length", "max_length", "pattern")
NOW_S = 1_800_000_000


def modules() -> list[types.ModuleType]:
    names = list(MODULES)
    for package in PACKAGES:
        names += [
            each.name
            for each in pkgutil.walk_packages(
                importlib.import_module(package).__path__, f"{package}."
            )
        ]
    return [importlib.import_module(name) for name in names]


def name_of(class_: type) -> str:
    return f"{class_.__module__}:{class_.__name__}"


def is_message(value: Any) -> bool:
    """Return whether `value` is a message type. All messages are encoded as arrays. A class without
    fields or a tag is only a base class.
    """
    if not (isinstance(value, type) and issubclass(value, msgspec.Struct)):
        return False
    return value.__struct_config__.array_like and bool(
        value.__struct_fields__ or value.__struct_config__.tag
    )


def message_types() -> dict[str, type]:
    return {
        name_of(value): value
        for module in modules()
        for value in vars(module).values()
        if is_message(value)
    }


def unions() -> dict[str, Any]:
    """Return the named unions of messages. A receiver accepts only the members of its union."""
    return {
        f"{module.__name__}:{name}": value
        for module in modules()
        for name, value in vars(module).items()
        if isinstance(value, types.UnionType)
        and all(
            is_message(member) and member.__module__ == module.__name__
            for member in typing.get_args(value)
        )
    }


def describe(kind: Any, choices: list[Any]) -> str:
    """Return a short description of a type and its limits.

    Sets of allowed values, which later releases may extend, are appended to `choices` instead.
    """
    match kind:
        case kinds.StructType() | kinds.NamedTupleType() | kinds.DataclassType():
            return kind.cls.__name__
        case kinds.LiteralType():
            choices += kind.values
            return "choice"
        case kinds.EnumType():
            choices += [f"{member.name}={member.value}" for member in kind.cls]
            return "choice"
        case kinds.UnionType() if all(isinstance(each, kinds.StructType) for each in kind.types):
            choices += [each.cls.__name__ for each in kind.types]
            return "choice"
        case kinds.UnionType():
            return "|".join(sorted(describe(each, choices) for each in kind.types))
    inner = [
        getattr(kind, name)
        for name in ("key_type", "value_type", "item_type")
        if hasattr(kind, name)
    ]
    details = [describe(each, choices) for each in (*inner, *getattr(kind, "item_types", ()))]
    details += [
        f"{limit}={value}" for limit in LIMITS if (value := getattr(kind, limit, None)) is not None
    ]
    name = (
        "array" if hasattr(kind, "item_type") else type(kind).__name__.removesuffix("Type").lower()
    )
    return f"{name}[{','.join(details)}]" if details else name


def sample(kind: Any, numbers: Iterator[int], depth: int = 0) -> Any:
    """Return a sample value of this type.

    Deeply nested arrays are left empty, because their item types get samples of their own.
    """

    def of(inner: Any) -> Any:
        return sample(inner, numbers, depth + isinstance(kind, kinds.StructType))

    def within(number: float, low: float | None, high: float | None) -> Any:
        return min(max(number, number if low is None else low), number if high is None else high)

    match kind:
        case kinds.StructType() | kinds.NamedTupleType() | kinds.DataclassType():
            return kind.cls(**{field.name: of(field.type) for field in kind.fields})
        case kinds.UnionType():
            return of(next(each for each in kind.types if not isinstance(each, kinds.NoneType)))
        case kinds.LiteralType():
            return kind.values[0]
        case kinds.EnumType():
            return next(iter(kind.cls))
        case kinds.BoolType():
            return True
        case kinds.IntType():
            return within(next(numbers), kind.ge, kind.le)
        case kinds.FloatType():
            return float(within(next(numbers) + 0.5, kind.ge, kind.le))
        case kinds.StrType():
            return chr(ord("a") + next(numbers) % 26) * (kind.min_length or 1)
        case kinds.BytesType() if kind.min_length:
            return bytes([next(numbers) % 256]) * kind.min_length
        case kinds.BytesType() | kinds.ByteArrayType() | kinds.AnyType() | kinds.RawType():
            return bytes([next(numbers) % 256])
        case kinds.TupleType():
            return tuple(map(of, kind.item_types))
        case kinds.DictType():
            return {of(kind.key_type): of(kind.value_type)}
        case kinds.CollectionType():
            return tuple(of(kind.item_type) for _ in range(kind.min_length or (depth < 2)))
    raise TypeError(f"{__file__} can't make a sample of {kind}")


def layouts() -> Facts:
    """Yield each type's tag and fields, the members of unions, and the protocol's constants."""
    for name, class_ in message_types().items():
        kind = kinds.type_info(class_)
        yield f"{name} tag", kind.tag or "none"
        for position, field in enumerate(kind.fields):
            choices: list[Any] = []
            yield f"{name} {position:02}", f"{field.name}: {describe(field.type, choices)}"
            if choices:
                yield f"{name} {position:02} includes", sorted(map(str, choices))
    for name, union in unions().items():
        yield f"{name} includes", sorted(member.__name__ for member in typing.get_args(union))
    for module in modules():
        for name, value in vars(module).items():
            if name.endswith("_DOMAIN"):
                yield f"signature domain {value!r}", "in use"
    yield "datagram kind includes", sorted(f"{kind.name}={kind.value}" for kind in datagram.Kind)
    numbers = {
        name: value
        for name, value in vars(frames).items()
        if type(value) is int and "BYTES" not in name
    }
    yield "frame kind includes", sorted(f"{name}={value}" for name, value in numbers.items())


def samples() -> Facts:
    for name, class_ in message_types().items():
        yield (
            name,
            msgspec.msgpack.encode(sample(kinds.type_info(class_), itertools.count(1))).hex(),
        )


def signed() -> Facts:
    """Yield values with real signatures. The keys are fixed and Ed25519 is deterministic, so the
    bytes are the same in every run.
    """
    root, founder, joiner = (Identity.from_seed(bytes([number]) * 32) for number in (1, 2, 3))
    member = Membership.found(founder, root, NOW_S)
    word, grant = invite.make_invite(
        member, ("127.0.0.1:4743",), Role.WORK, b"", 2, NOW_S, 3_600, random.Random(1)
    )
    chain = member.admit(joiner.public, Role.WORK, joiner.id, NOW_S)
    claim, bare_grant = (
        statements.make_claim(joiner, "joiner", word),
        msgspec.structs.replace(grant, chain=()),
    )
    yield "invite", word.encode()
    yield "grant", codec.encode(grant).hex()
    yield "chain", codec.encode(chain).hex()
    for statement in (
        statements.Admitted(chain, claim, member.chain, bare_grant, NOW_S),
        statements.Revocation(member.chain, (joiner.public,), ()),
        statements.Withdrawal(member.chain, grant.key, (joiner.public,)),
        statements.Extension(member.chain, NOW_S + 86_400),
    ):
        yield type(statement).__name__, codec.encode(statements.signed(statement, founder)).hex()
    packet = datagram.Packet(datagram.Kind.PING, b"\4" * 8, joiner.id, b"\5" * 8, b"\x91\xc0")
    yield "datagram", datagram.seal(member.grid, founder, packet).hex()


if __name__ == "__main__":
    print(
        json.dumps(
            {"layouts": dict(layouts()), "messages": dict(samples()), "signed": dict(signed())}
        )
    )
