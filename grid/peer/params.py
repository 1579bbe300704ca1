"""Checks the parameters of the requests that commands send to the peer's control socket.

A parameter name has the same type in every method, so one table describes all requests.
`control.py` checks a request against that table before it calls the request's handler.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, NoReturn

import msgspec

from grid.ipc.answers.values import Count, Hash, Hex
from grid.ipc.control_client import ControlError
from grid.peer.home import JoinOptions
from grid.peer.offered import Change
from grid.protocol.answers import Leadership, Position
from grid.protocol.codec import Time
from grid.protocol.transcript import Span

VERSION_HINT: Final = (
    "the peer's version may differ from this command's. Restart the peer: grid set --restart"
)
"""The hint for a request that the peer doesn't understand. The usual cause is that the package was
upgraded while the peer was running.
"""
_Seconds = Annotated[float, msgspec.Meta(ge=0)]
_Port = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
TYPES: Final[dict[str, Any]] = {
    **dict.fromkeys(("job", "blob"), Hash),
    **dict.fromkeys(("start", "size", "whole", "uses"), Count),
    **dict.fromkeys(("from_stdout", "from_stderr", "from_print"), Position),
    **dict.fromkeys(("stage", "index"), Count | None),
    "expires_s": _Seconds,
    "period_s": _Seconds,
    "change": Change,
    "options": JoinOptions | None,
    "timeout_s": _Seconds | None,
    "until_s": Time | None,
    "newest_s": Time,
    "gpus": float,
    "unfinished": list[Hash],
    "stream": Literal["stdout", "stderr"],
    "by": Leadership,
    "shown": list[Span],
    **dict.fromkeys(("path", "keep", "tags"), list[str]),
    **dict.fromkeys(("key", "terms", "machine"), Hex),
    "peers": list[str],
    **dict.fromkeys(("request", "folder"), bytes),
    "blobs": list[tuple[Hash, Annotated[int, msgspec.Meta(gt=0)]]],
    "submission": dict,
    "port": _Port,
    "ports": list[tuple[_Port, _Port]],
}
"""The type of each parameter. Handlers convert any unlisted parameter to a string or a bool."""


class Params(dict[str, Any]):
    """The parameters of one request. Indexing with a missing name raises ControlError."""

    def __missing__(self, name: str) -> NoReturn:
        raise bad_request(f"the parameter {name!r} is missing")

    def check(self) -> None:
        """Raise ControlError for a parameter of the wrong type."""
        for name, value in self.items():
            try:
                msgspec.convert(value, TYPES.get(name, Any), builtin_types=(bytes,))
            except (msgspec.MsgspecError, ValueError) as error:
                raise bad_request(f"{name}: {error}") from None


def bad_request(why: str) -> ControlError:
    """Return the error for a malformed request, which no command of this release would send."""
    return ControlError(
        "bad-request", f"this machine's peer can't read the request: {why}", VERSION_HINT
    )
