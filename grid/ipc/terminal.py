"""Defines what `grid shell` and the peer say to a shell server, which runs in a job's sandbox.

The peer gives the server *orders* of a fixed size. Two kinds come with a socket that leads to the
user, and the server answers those with one byte on that socket. From then on the peers only copy
the socket's bytes. For a terminal or a command, these are the frames below (see `frames.py`).

`grid.worker.child.shell` has the server, and `grid.peer.shells` the way to it.
"""

from __future__ import annotations

import struct
from typing import Annotated, Final, TypeAlias

import msgspec

from grid import msgpack
from grid.ipc.wire import Message

ORDER: Final = struct.Struct("<BI")
"""An order's kind and its number."""
CONNECT: Final = 1
"""Connect the attached socket to the port with this number, or with 0 to a terminal or command."""
WARN_IDLE: Final = 2
"""Tell the user that the shell ends after this many more idle seconds."""
END_IDLE: Final = 3
"""End the shell, which has been idle for this many seconds."""
OFFER_CALLS: Final = 4
"""Hand the attached socket to the next process that makes calls (see `grid.peer.shell_calls`)."""
CALLS: Final = "GRID_SHELL_CALLS"
"""In a shell job, this variable names a folder with the server's socket for such processes."""
SCHEDULER_VARIABLE: Final = "GRID_SCHEDULER"
"""In a job's command, this variable names the program that runs an embedded grid."""
SCHEDULER: Final = "python"
"""In that folder, the program that starts the embedded grid's Python."""
SECRETS: Final = "secrets"
"""In that folder, the secrets that processes have set as variables, with NUL between them."""
FOLDER: Final = "GRID_SHELL_FOLDER"
"""The variable by which editable packages find their code (see `grid.packing.editable`)."""
CONNECTED: Final = b"+"
REFUSED: Final = b"-"
"""These are the answers to `CONNECT`. A port is refused if nothing listens on it."""
FIRST_READER_S: Final = 90.0
"""A shell job's command waits this long for its user, whose terminal it should get from the start.
`grid shell` connects only once another machine could take the job over, which may take a minute.
"""
FINAL_RECEIPT: Final = 1 << 40
"""A shell's count of its transfers becomes this at its end, since it has then had them all."""
IDLE_RECEIPT: Final = FINAL_RECEIPT + 1
"""The final count of a shell that ends for idleness. Any program could exit with its status."""
DEFAULT_SHELL: Final = "bash"
"""As a whole command, this word stands for the machine's best shell."""
SHIPMENT_SIZE: Final = struct.Struct("<Q")
ANSWER_BYTES_MAX: Final = 1 << 20
"""These belong to a stream that installs packages (see `grid.peer.shells.installing`)."""

Size: TypeAlias = tuple[int, int]
"""A terminal's rows and columns."""


class Attach(Message, tag=1, frozen=True):
    """Asks to run `command`, or without one for a shell job's main terminal, or else a shell."""

    command: list[bytes] = []
    term: str = ""
    """The value of TERM, or "" if the user has no terminal."""
    size: Size = (24, 80)
    ticket: int = 0
    """After a lost connection, the `Attached.ticket` of that connection."""
    offset: int = 0
    """With a ticket, the number of bytes of output that have arrived."""
    modes: dict[str, int] = {}
    """The modes of the user's terminal (see `terminal_modes.py`), which a new command gets."""
    waits: bool = False
    """True to pass on a command's pipes until all its background programs have closed them."""


class Input(Message, tag=2, frozen=True):
    """The body is input for the command, or a part of a `File`. An empty one is the end."""


class Resize(Message, tag=3, frozen=True):
    """The user's terminal has a new size."""

    size: Size


class File(Message, tag=4, frozen=True):
    """Begins a file for the job's working folder.

    The answer is `Exit`. Its body is an error, or with status 0 the path of any backup.
    """

    path: bytes
    mode: int
    expected_bytes: int = -1
    """A backup of this size follows the answer as `Output`, up to an empty one."""


class DropBackup(Message, tag=6, frozen=True):
    """Deletes the last file's backup, unless it has changed since. The answer is `Exit`."""


class ListPackages(Message, tag=30, frozen=True):
    """Asks for a shell job's `Packages`."""


class Packages(Message, tag=31, frozen=True):
    """A shell's version of Python, such as "3.12", and those of its packages by their names."""

    python: Annotated[str, msgspec.Meta(pattern=r"^3\.\d+$")]
    versions: dict[str, str]
    extras: dict[str, list[str]]
    """The requirements that each package has only with one of its extras."""


class AddPackages(Message, tag=32, frozen=True):
    """Follows `Packages`, and names a folder to copy more from. `Exit` answers with any error."""

    environment: str


class Installed(msgspec.Struct, frozen=True):
    """The host's answer on a stream that installs packages: their folder, or else an error."""

    environment: str
    error: str = ""
    is_index_error: bool = False


class Inspect(Message, tag=20, frozen=True):
    """Asks for a file's size and the receipts, which come as `Exit`."""

    path: bytes
    expected_bytes: int = -1
    """A file of this size follows the answer, like the backup of a `File`."""


class Remove(Message, tag=21, frozen=True):
    """Removes the file of the last `Inspect`, unless it has changed since. The answer is `Exit`,
    with the status 1 if the file stays. Either way, this counts as a transfer.
    """

    is_unedited: bool
    """False if the file must stay."""
    folders: list[bytes]
    """These are then removed in this order, if they are empty."""


class FileCall(Message, tag=40, frozen=True):
    """Calls the function `name` of the module `os` for `sftp` or `scp`. The body has the arguments.

    The answer is `Exit`. Its body has the result, or an error's text if its status is an errno.
    """

    name: str


class Attached(Message, tag=10, frozen=True):
    """The answer to `Attach`. Output follows."""

    ticket: int
    """A number for this connection to a main terminal, or 0 if the command ends with it."""
    has_terminal: bool
    offset: int
    """The position of the output that follows. Earlier output is not sent, or has been dropped."""
    input_bytes: int
    """The number of bytes of input that the command has been given."""


class Replaced(Message, tag=11, frozen=True):
    """The answer to an `Attach` with a ticket, if a later connection has taken the terminal."""


class Output(Message, tag=12, frozen=True):
    """The body is output of the command. An empty one only tests the connection."""

    fd: int


class Exit(Message, tag=13, frozen=True):
    """The command has ended, and all its output was sent. A signal gives 128 plus its number."""

    status: int
    backup_bytes: int = -1
    """In the answer to a `File`, the size of its backup, if it has one."""
    receipts: dict[str, int] = {}
    """In that answer, the number of transfers that the shell has had, by the id of each attempt."""
    goes_on: bool = False
    """True if a main terminal's job goes on, for the sake of a program under nohup."""


ToServer: TypeAlias = (
    Attach
    | ListPackages
    | AddPackages
    | Input
    | Resize
    | File
    | DropBackup
    | Inspect
    | Remove
    | FileCall
)
FromServer: TypeAlias = Attached | Packages | Replaced | Output | Exit
to_server_decoder: msgpack.Decoder[ToServer] = msgpack.Decoder(ToServer)
from_server_decoder: msgpack.Decoder[FromServer] = msgpack.Decoder(FromServer)
