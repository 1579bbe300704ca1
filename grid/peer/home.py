"""The peer's home: the folder with its identity, its settings, its jobs and its stored files.

`Home` names the files in that folder and checks that the folder may be used. This module also
defines the options of `grid join`, which a home remembers, and parses their values.

- A home belongs to one user (it has mode 0700) and to one machine. A second machine may see the
  home, for example over NFS, but refuses to use it. Otherwise two peers would share one identity
  and contradict each other.
- Small files are written under a temporary name and then renamed, so a crash leaves either the old
  or the new content.
- If a newer release has written a home, this release refuses the home and changes nothing.
- Every command opens the home first, so this module must stay quick to import.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import ipaddress
import json
import os
import re
import socket
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias

import msgspec

from dht.address import DEFAULT_PORT, UNSPECIFIED, Address, format_address, parse_address_option
from dht.address import parse_address as parse_offered_address
from grid.ipc import units
from grid.ipc.control_client import OUT, SOCKET_NAME, ControlError, home_folder
from grid.platform import capacity, mount_table
from grid.platform.host import machine_id, network_cards
from grid.platform.sockets import StrPath
from grid.storage.disk import sync_folder, write_file

FORMAT = 3
"""The version number of the data format in which this release stores a home. `grid.peer.migration`
converts homes that have an older format.
"""
UNNUMBERED_FORMAT = 2
"""The last format in which homes did not record their format number. A home without a file named
`format` is reported as having this format.
"""
KEEP_UNKNOWN_S = 3_650 * 86_400.0
"""Ended jobs are kept this long if the settings file is damaged. The lost settings may have
included a long `--keep` period, so falling back to the default period could delete jobs that the
user wanted to keep.
"""
SETTINGS_BYTES_MAX = 64 << 10
"""The maximum number of bytes read from a settings file. Valid files are smaller than 1 KiB."""

_Json: TypeAlias = dict[str, Any]
"""A JSON object, as a file of the home holds it."""


class ConfigError(ControlError):
    """The home or an option can't be used. The code is "usage" if the user typed a bad value."""


# ---- parsing the values of options ----


def parse_size(text: str) -> int:
    """Return the bytes in a size such as "4G" (see `grid.ipc.units`). Raises ConfigError."""
    try:
        return units.parse_size(text)
    except ValueError:
        raise ConfigError("usage", f"{text!r} is not a size", units.SIZE_HINT) from None


def parse_duration(text: str) -> float:
    """Return the seconds in a text such as "1h30m" (see `grid.ipc.units`). Raises ConfigError."""
    try:
        return units.parse_duration(text)
    except ValueError:
        raise ConfigError("usage", f"{text!r} is not a duration", units.DURATION_HINT) from None


def parse_address(text: str) -> Address:
    """Return (host, port) of "HOST:PORT", "[V6]:PORT", "HOST" or ":PORT". Raises ConfigError."""
    address = parse_address_option(text)
    if address is None:
        hint = "write HOST:PORT, such as 10.0.0.5:4743, [2001:db8::5]:4743 or :4743"
        raise ConfigError("usage", f"{text!r} is not an address", hint)
    return address


def _is_malformed_ip(host: str) -> bool:
    """Return True if `host` can't be a name, and is not a valid IP address either."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return ":" in host or host.replace(".", "").isdigit()
    return False


def parse_remote(text: str) -> Address:
    """Return (host, port) of another machine's address as a user typed it. Raises ConfigError.

    The port is optional. An IPv6 address needs brackets only if a port follows.
    """
    # Two parsers are used here and below. `parse_address_option` is lenient and fills in defaults.
    # `parse_offered_address` is the strict one that peers apply to each other's addresses, so the
    # result must pass it too. `UNSPECIFIED` has the wildcard hosts.
    bare = text.strip()
    with contextlib.suppress(ValueError):
        bare = f"[{ipaddress.IPv6Address(bare)}]"
    address = parse_address_option(bare)
    if (
        address is None
        or address[0] in UNSPECIFIED
        or parse_offered_address(format_address(address)) is None
        or _is_malformed_ip(address[0])
    ):
        hint = "write HOST or HOST:PORT, such as 203.0.113.7, vm.example.org or [2001:db8::5]:4743"
        raise ConfigError("usage", f"{text!r} is not an address of another machine", hint)
    return address


def parse_advertised(text: str, listening_port: int, own_host: str = "0.0.0.0") -> Address:
    """Return (host, port) of a value of `--advertise`. A bare host gets `listening_port`, and a
    bare port or a wildcard host gets `own_host`.

    Raises ConfigError unless another machine could connect to such an address.
    """
    from dht.core.messages import HOST_CHARS_MAX

    address = parse_address_option(text, listening_port)
    if address is not None and address[0] in UNSPECIFIED:
        address = own_host, address[1]
    if address is not None and address[1] == 0:
        problem = "has port 0, to which no machine can connect"
    elif address is not None and len(address[0]) > HOST_CHARS_MAX:
        problem = f"has a host name of more than {HOST_CHARS_MAX} characters"
    elif address is None or parse_offered_address(format_address(address)) is None:
        problem = "is not an address"
    else:
        return address
    hint = "write the address that others should dial, such as example.org or [2001:db8::5]:4743"
    raise ConfigError("usage", f"--advertise {text!r} {problem}", hint)


# ---- settings ----

ALWAYS, IF_ALONE, NEVER = "always", "if-alone", "never"
"""The values of `JoinOptions.invites`."""


class JoinOptions(msgspec.Struct, frozen=True):
    """The options of `grid join`.

    An option that the user did not give is None until `Home.settle` fills in its value.
    """

    home: Path | None = None
    invite: str | None = None
    via: tuple[Address, ...] = ()
    """The addresses of members that the user knows, in addition to those in the invite."""
    wait: bool = False
    """True if the machine waits for a member to dial it: first to be admitted, and then for a
    connection to its peer, which delays the "ready" event.
    """
    listen: str | None = None
    """The address to listen on, as HOST:PORT."""
    listen_is_default: bool = False
    """True if `Home.settle` chose `listen`. The peer may then use another port if it is taken."""
    advertised: tuple[str, ...] | None = None
    """Further addresses at which other peers reach this one, each as HOST or HOST:PORT."""
    metrics: str | None = None
    """The address at which the peer serves metrics to Prometheus, as HOST:PORT, or "off"."""
    slots: int | None = None
    memory_bytes: int | None = None
    scratch_bytes: int | None = None
    processes: int | None = None
    cores: int | None = None
    storage_bytes: int | None = None
    """The disk space that this machine offers to the shared file system grid://."""
    keep_s: float | None = None
    """The time for which ended jobs are kept."""
    tags: tuple[str, ...] | None = None
    gpus: str | None = None
    """The value of `--gpus` as it was typed, so that "all" is resolved again at each start."""
    yields_gpus: bool | None = None
    """False if jobs get a GPU even while a program outside the grid computes on it."""
    shares: tuple[str, ...] | None = None
    """The folders that sandboxed jobs may access (see `grid.ipc.shares`)."""
    name: str | None = None
    no_work: bool | None = None
    discovery: bool | None = None
    """True if the peer searches the local network for other members."""
    relay: bool | None = None
    """False if the peer forwards no traffic between other members."""
    relay_bytes_per_s: int | None = None
    """The limit on the traffic that the peer forwards between other members, or 0 for none."""
    allow_network: bool | None = None
    """True if the peer runs jobs that ask for network access."""
    when_idle: bool | None = None
    """True if the peer runs tasks only while nobody uses the machine and it isn't on battery."""
    hours: str | None = None
    """The local times at which the peer runs tasks, such as "19:00-07:00", or "off"."""
    grace_s: float | None = None
    """The longest time that a program gets to save its state at a rest, or to give a GPU back."""
    until_s: float | None = None
    """The Unix time by which a borrowed machine must have left the grid."""
    trust: tuple[str, ...] = ()
    """The machines to trust, written as for `grid trust`. They are saved in the trust list."""
    reset: tuple[str, ...] = ()
    """The names of the saved options that return to their defaults."""
    invites: str = ALWAYS
    """The cases in which the "ready" event has an invite. `grid join` uses `IF_ALONE`, which means
    while the grid has no other member, and `ALWAYS` with `--json`. A service uses `NEVER`, because
    other users may be able to read its journal.
    """
    next_invite: bool = False
    """True if the peer should report another invite whenever the one that it reported is used."""
    failed_change: tuple[str, ...] = ()
    """The code, message and hint of the error that kept the peer from restarting with new settings.
    This start then has the earlier ones.
    """
    throwaway: bool = False
    """True for a temporary peer, which ends with the command that started it and keeps nothing."""

    cache_bytes: int | None = None
    """The limit on the caches of jobs with `--cache`."""

    def __repr__(self) -> str:
        """Leave out the invite, which is a secret."""
        return f"JoinOptions({msgspec.structs.asdict(self) | {'invite': ...}})"


SAVED = (
    "scratch_bytes",
    "processes",
    "cores",
    "listen",
    "advertised",
    "slots",
    "memory_bytes",
    "storage_bytes",
    "tags",
    "gpus",
    "name",
    "no_work",
    "discovery",
    "allow_network",
    "shares",
    "keep_s",
    "relay",
    "relay_bytes_per_s",
    "when_idle",
    "yields_gpus",
    "hours",
    "grace_s",
    "metrics",
    "cache_bytes",
)
"""The options that a home remembers, so that a plain `grid join` starts the same peer again."""


# ---- the folder ----


class Home:
    """The folder of one peer. The attributes are the paths in it. Use `Home.open` to get one."""

    def __init__(self, path: Path) -> None:
        self.path = path
        # This file holds the home's format (see `FORMAT`) as a decimal number.
        self.format = path / "format"
        # This file holds the seed of the peer's ed25519 key, and has mode 0600.
        self.identity = path / "identity"
        # This file holds the peer's certificate chain. It exists once the peer has joined a grid.
        self.membership = path / "membership"
        # The roster holds the signed admissions, extensions and revocations of all members.
        self.roster = path / "roster"
        # This file holds the role, number of uses and expiry of each invite that this peer has
        # made. It doesn't hold the invites' secrets.
        self.invites = path / "invites"
        # This file lists the machines to which this peer has been connected.
        self.machines = path / "machines"
        self.capacities = path / "capacities"
        # This file lists the machines that `grid admit` has dialled, with their addresses.
        self.admitted = path / "admitted"
        # This file exists if the machine has lost its membership, and gives the reason.
        self.out = path / OUT
        # This file holds the peers that the DHT knows, so that a restarted peer finds them again.
        self.contacts = path / "contacts"
        self.settings = path / "settings.json"
        # This file exists from `grid pause` until `grid resume`, and gives the pause's end.
        self.paused = path / "paused.json"
        # This file holds the user names of the grid's owners.
        self.owners = path / "owners.json"
        self.trusted = path / "trusted.json"
        # These files hold the ledgers of `grid usage`: this machine's own, and those of others.
        self.usage = path / "usage"
        self.usage_copies = path / "usage.copies"
        self.blobs = path / "blobs"
        # This folder holds the data of grid://. It exists once the grid has any files.
        self.files = path / "files"
        self.jobs = path / "jobs"
        # Jobs' processes compare the paths of the next three folders with those that the kernel
        # reports, so no symbolic link may lie on the way.
        real_path = Path(os.path.realpath(path))
        # This folder holds the working folders of running jobs. It is emptied when a peer starts.
        # A running peer moves it if the home is on another machine, or has a space in its path.
        self.workspaces = real_path / "workspaces"
        # This folder holds the environments in which jobs' packages are installed.
        self.envs = real_path / "envs"
        self.caches = real_path / "caches"
        # Commands and the peer pass files to each other through this folder.
        self.staging = path / "staging"
        self.log = path / "peer.log"
        # Commands reach the running peer through this socket.
        self.control = path / SOCKET_NAME

    @classmethod
    def open(
        cls, path: StrPath | None = None, *, create: bool = False, may_be_copy: bool = False
    ) -> Home:
        """Return the home at `path`, which defaults to `home_folder()`.

        If `create` is true, a missing home and its subfolders are created. Raises ConfigError if
        the folder belongs to another machine or user, or was written by a newer release. With
        `create`, ConfigError is also raised for a folder that contains unrelated files.

        With `may_be_copy`, another machine's home is accepted if it lies on this machine's own
        disk. The caller must then give it a new identity.
        """
        home = cls(home_folder(path))
        # The file machine.json marks a folder as a home.
        if os.path.exists(home._machine):
            home._check_owner()
            home.read_format()
            home._check_machine(may_be_copy)
        if create:
            home._create()
        if home.path.exists():
            home._check_owner()
        return home

    def read_format(self) -> int:
        """Return the home's format. Raises ConfigError if it is unreadable or above `FORMAT`."""
        hint = (
            "restore that file, or recreate it with the format number of the release that last "
            f"used this home (the installed release uses format {FORMAT})"
        )
        try:
            with self.format.open("rb") as file:
                text = file.read(SETTINGS_BYTES_MAX)
        except FileNotFoundError:
            return UNNUMBERED_FORMAT
        except OSError as error:
            raise ConfigError(
                "home-damaged", f"{self.format} can't be read: {error.strerror}", hint
            ) from None
        if not re.fullmatch(rb"[1-9]\d{0,17}", text.strip()):
            raise ConfigError(
                "home-damaged",
                f"{self.format} is damaged: it does not contain a format number",
                hint,
            )
        if (number := int(text)) > FORMAT:
            raise ConfigError(
                "home-newer",
                f"the home {self.path} was written by a newer release of peergrid: it has format "
                f"{number}, "
                f"and this release reads formats up to {FORMAT}. Nothing in it was changed",
                "upgrade peergrid on this machine, or set GRID_HOME to another folder",
            )
        return max(number, UNNUMBERED_FORMAT)

    def write_format(self, number: int) -> None:
        """Record durably that everything in the home has this format. Raises OSError."""
        write_file(self.format, f"{number}\n".encode())
        sync_folder(self.path)

    @property
    def joined(self) -> bool:
        """True if this home has joined a grid."""
        return self.membership.exists()

    def _create(self) -> None:
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not self._machine.exists():
                if any(self.path.iterdir()):
                    message = f"{self.path} is not empty, and is not a grid home"
                    raise ConfigError(
                        "home-taken", message, "name an empty or new folder as GRID_HOME"
                    )
                self._check_owner()
                self.path.chmod(0o700)
                self.record_machine()
                self.write_format(FORMAT)
            for folder in (self.blobs, self.jobs, self.envs, self.staging):
                folder.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            message = f"can't make the home {self.path}: {error.strerror}"
            raise ConfigError(
                "home-unusable", message, "set GRID_HOME to a folder you can write to"
            ) from None

    def record_machine(self) -> None:
        """Record that the home belongs to this machine. Raises OSError."""
        write_file(self._machine, json.dumps({"machine": machine_id(), **_host()}).encode())

    def _check_owner(self) -> None:
        status = self.path.stat()
        if not stat.S_ISDIR(status.st_mode):
            raise ConfigError(
                "home-unusable", f"{self.path} is not a folder", "set GRID_HOME to a folder"
            )
        if status.st_uid != os.getuid():
            message = f"the home {self.path} belongs to another user"
            raise ConfigError("home-foreign", message, "set GRID_HOME to a folder of your own")

    @property
    def _machine(self) -> Path:
        return self.path / "machine.json"

    def _check_machine(self, may_be_copy: bool) -> None:
        """Raise ConfigError if the home was created on another machine.

        Machines are normally distinguished by /etc/machine-id, but clones of a disk image share
        that id. A home is therefore also refused if both the host name and all network cards differ
        from the recorded ones. A machine's host name or its cards may change, but hardly ever both
        at once.
        """
        recorded = read_json(self._machine)
        if not recorded:
            return
        this_host = _host()
        recorded_cards = set(recorded.get("cards", ()))
        cloned = bool(
            recorded_cards
            and this_host["cards"]
            and recorded_cards.isdisjoint(this_host["cards"])
            and recorded.get("host") != this_host["host"]
        )
        if recorded.get("machine") != machine_id() or cloned:
            hint = "set GRID_HOME to a folder on this machine's own disk"
            # A home on a file server is no copy, so the other machine still needs its identity.
            if not mount_table.is_remote(os.path.realpath(self.path)):
                if may_be_copy:
                    return
                hint += ". If this disk is a copy of that machine's: grid join -d --new-identity"
            raise ConfigError(
                "home-foreign",
                f"the home {self.path} belongs to another machine ({recorded.get('host', '?')})",
                hint,
            )

    # ---- saved settings and state ----

    def settle(self, options: JoinOptions, *, save: bool = True) -> JoinOptions:
        """Return `options`, with each missing option taken from the saved settings or its default.

        If `save` is true, the options that were given are also saved for later starts.
        """
        # `file_content` is None if the file is missing or damaged, and `existed` tells which.
        # Saving would overwrite a damaged file, so `aside.read` moves it out of the way.
        existed = self.settings.exists()
        if save:
            from grid.replication import aside

            file_content = aside.read(self.path, self.settings, _decode_settings)
        else:
            file_content = _try_reading(self.settings, _decode_settings)
        saved = file_content or {}
        values: _Json = {
            name: saved[name]
            for name in SAVED
            if saved.get(name) is not None and name not in options.reset
        }
        values.update(
            {name: value for name in SAVED if (value := getattr(options, name)) is not None}
        )
        if existed and file_content is None:
            values.setdefault("keep_s", KEEP_UNKNOWN_S)
        if save and values != saved:
            write_file(self.settings, json.dumps(values, default=list).encode())
        values = {"tags": ()} | {
            name: tuple(value) if isinstance(value, list) else value
            for name, value in values.items()
        }
        if "listen" not in values:
            values |= {"listen": f"[::]:{DEFAULT_PORT}", "listen_is_default": True}
        values.setdefault("slots", min(capacity.cpus(), values.get("cores") or capacity.cpus()))
        values.setdefault("name", socket.gethostname().split(".")[0] or "peer")
        values.setdefault("no_work", False)
        values.setdefault("discovery", True)
        return msgspec.structs.replace(options, home=self.path, **values)

    def damaged_json(self) -> list[Path]:
        """Check settings.json and machine.json, and return the paths of those that exist but are
        unreadable.
        """
        files = (self.settings, _decode_settings), (self._machine, _decode_object)
        return [
            path for path, decode in files if path.exists() and _try_reading(path, decode) is None
        ]

    @property
    def last_port(self) -> int:
        """The port that this peer last used when it was free to choose one, or 0 if unknown."""
        try:
            number = int((self.path / "port").read_text("ascii")[:8])
        except (OSError, ValueError):
            return 0
        return number if 0 < number < 1 << 16 else 0

    def remember_port(self, number: int) -> None:
        """Save the port to try first at the next start. A failure to write is ignored."""
        with contextlib.suppress(OSError):
            write_file(self.path / "port", str(number).encode())

    @property
    def last_job(self) -> str | None:
        """The full id of the newest job that was submitted from this home, or None."""
        try:
            text = (self.path / "last").read_text("ascii")[:200].strip()
        except (OSError, UnicodeError):
            return None
        return text or None

    def remember_job(self, job: str) -> None:
        """Save the job that the word `last` stands for in commands. Write errors are ignored."""
        with contextlib.suppress(OSError):
            write_file(self.path / "last", job.encode())

    # ---- locking ----

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Lock the home for the `with` block. Raises ConfigError if another peer holds the lock."""
        file = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                    raise
                pid = os.pread(file, 20, 0).decode("ascii", "replace").strip() or "unknown"
                raise ConfigError(
                    "peer-running",
                    f"a peer already runs in {self.path} (pid {pid})",
                    "to change its settings: grid set. After an upgrade: grid set --restart. "
                    "To stop it: grid leave. To run a second peer: grid join --home DIR",
                ) from None
            os.ftruncate(file, 0)
            os.pwrite(file, f"{os.getpid()}\n".encode(), 0)
            yield
        finally:
            os.close(file)


def _host() -> _Json:
    """Return the host name and network cards, which tell apart machines that share a machine id."""
    return {"host": socket.gethostname(), "cards": network_cards()}


def _decode_object(data: bytes) -> _Json:
    return msgspec.convert(json.loads(data), dict[str, Any])


def _decode_settings(data: bytes) -> _Json:
    """Return saved settings. Raises ValueError if they are not JSON, or one has the wrong type."""
    saved = _decode_object(data)
    # Releases up to 0.2.0 saved one address under "advertise". They didn't check that it could be
    # dialled, and a bare host meant the default port.
    if single := msgspec.convert(saved.pop("advertise", None), str | None):
        with contextlib.suppress(ConfigError):
            saved["advertised"] = [format_address(parse_advertised(single, DEFAULT_PORT))]
    msgspec.convert({name: saved[name] for name in SAVED if name in saved}, JoinOptions)
    return saved


def read_json(path: Path) -> _Json:
    """Return the object in a small JSON file, or {} if the file is missing or damaged.

    A caller that will overwrite the file should use `grid.replication.aside.read` instead, which
    preserves a damaged file.
    """
    return _try_reading(path, _decode_object) or {}


def _try_reading(path: Path, decode: Callable[[bytes], _Json]) -> _Json | None:
    try:
        with path.open("rb") as file:
            return decode(file.read(SETTINGS_BYTES_MAX))
    except (OSError, ValueError, RecursionError):
        return None
