"""The parameters of a request on the control socket. A name has one type, whatever the method."""

from __future__ import annotations

from typing import Annotated, Any, Final, NoReturn

import msgspec

from grid.ipc.control_client import ControlError
from grid.protocol.answers import Count, Hash, Hex, Leadership, Position
from grid.protocol.transcript import Span

VERSION_HINT: Final = (
    "is it another version than this command? restart it: grid leave, grid join -d"
)
_Seconds = Annotated[float, msgspec.Meta(ge=0)]
TYPES: Final[dict[str, Any]] = {
    **dict.fromkeys(("job", "blob"), Hash),
    **dict.fromkeys(("start", "size", "whole", "uses"), Count),
    **dict.fromkeys(("from_stdout", "from_stderr", "from_print"), Position),
    **dict.fromkeys(("stage", "index"), Count | None),
    "expires_s": _Seconds,
    "timeout_s": _Seconds | None,
    "by": Leadership,
    "shown": list[Span],
    **dict.fromkeys(("path", "keep"), list[str]),
    **dict.fromkeys(("key", "terms"), Hex),
    "peers": list[str],
    "request": bytes,
    "submission": dict,
}
"""Handlers take the others as text or as a flag."""


class Params(dict[str, Any]):
    """Reading one that is missing raises ControlError."""

    def __missing__(self, name: str) -> NoReturn:
        raise bad_request(f"it lacks {name!r}")

    def check(self) -> None:
        """Raise ControlError for a parameter of the wrong type."""
        for name, value in self.items():
            try:
                msgspec.convert(value, TYPES.get(name, Any), builtin_types=(bytes,))
            except (msgspec.MsgspecError, ValueError) as error:
                raise bad_request(f"{name}: {error}") from None


def bad_request(why: str) -> ControlError:
    """Return the error for a request that no command of this version makes."""
    return ControlError(
        "bad-request", f"this machine's peer can't read the request: {why}", VERSION_HINT
    )
