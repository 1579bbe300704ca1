"""The answers about the grid's machines, and about this machine's settings and health."""

from msgspec import UNSET, Struct, UnsetType, field

from grid.ipc.answers.values import Named


class SlotUse(Struct):
    """A machine's capacity."""

    total: int = 0
    """The number of its slots, or 0 while it rests."""
    busy: int = 0
    """The number of its slots that are in use."""


class Gpu(Struct):
    """A GPU that a machine offers."""

    id: str
    """The device, as `CUDA_VISIBLE_DEVICES` names it."""
    name: str
    """Its model, or `""` if that is unknown."""
    memory_bytes: int
    """Its memory, or 0 if that is unknown."""
    grid_bytes: int | None = None
    """The memory that the grid's jobs use. This key and the next three are null if unknown."""
    owner_bytes: int | None = None
    """The memory that all other programs and the driver use."""
    grid_utilization: float | None = None
    """The share of time for which it works for the grid's jobs, from 0 to 1."""
    owner_utilization: float | None = None
    """The same for all other programs."""
    withheld_because: str = ""
    """Why some or all jobs don't get it at present, for people, or `""`."""


class Quarantined(Struct):
    """One quarantine of a machine."""

    owner: str
    """The id of the owner whose jobs avoid the machine."""
    job: str
    """The id of the job in which it was caught."""
    until_s: float
    """The time at which the quarantine ends."""


class MachineChange(Struct):
    """The keys of a machine's row of `grid status` that change quickly. None means unknown."""

    slots: SlotUse
    gpus_busy: float | None = None
    idle_because: str | None = None
    is_draining: bool | None = None
    gpus: list[Gpu] | None = None


class Machine(Named):
    """A machine's row of `grid status`. The defaults are those of one that has not answered."""

    address: str = ""
    """Its `HOST:PORT`."""
    owner: str = ""
    """The id of its owner."""
    owner_name: str = ""
    """The user who runs its peer, as `user@host`."""
    owner_label: str = ""
    """Its owner, spelled as all commands show it, such as `ada`."""
    role: str = ""
    """`admin`, `member`, `worker` or `submitter`."""
    state: str = ""
    """`alive`, `leaving`, `silent` (it did not answer within two seconds), `gone`, or
    `incompatible` (its release [doesn't talk](releases.md#which-machines-talk) to this one).
    """
    link: str | None = None
    """The path from this machine to it: `direct`, `relayed`, or `unreachable` (it is running, but
    no connection can be made). It is null for this machine, and for one that is gone or needs no
    connection. An unreachable machine is `alive` if it answers by UDP, and otherwise `silent`.
    """
    relay: str = ""
    """The id of the member that relays the link, or `""`."""
    relay_name: str = ""
    """That member's name, or `""`."""
    unreachable_because: str = ""
    """Why it is unreachable, for people, or `""`."""
    gone_s: float | UnsetType = UNSET
    """The number of seconds for which the machine has been gone. It is listed for an hour."""
    left: bool | UnsetType = UNSET
    """True if a machine that is gone announced that it was leaving."""
    slots: SlotUse = field(default_factory=SlotUse)
    """Its capacity."""
    idle_because: str = ""
    """Why it can't take a job's tasks, or `""`."""
    tags: list[str] | None = None
    """Its tags, without the automatic `peer:` and `machine:` ones. This key and the following ones
    about memory and GPUs are null if the machine has not told them.
    """
    memory_bytes: int | None = None
    """The memory that it offers to tasks, or 0 for no limit."""
    gpus: list[Gpu] | None = None
    """The GPUs that it offers."""
    gpus_busy: float | None = None
    """The number of those GPUs that running tasks use. It may be a fraction."""
    until_s: float | None = None
    """The time by which it leaves, if it is [borrowed](../operate/borrowed.md) and says so."""
    is_draining: bool | None = None
    """True if it starts no more tasks because that time is near, or null if it doesn't say."""
    leads: list[str] = []
    """The ids of up to eight unfinished jobs that it leads."""
    sandbox: bool | None = None
    """True if it has a sandbox."""
    allows_network: bool | None = None
    """True if it runs jobs that ask for the network."""
    runs: str | None = None
    """The jobs that it runs: `all`, `trusted` (its own and those of machines that it trusts) or
    `own`.
    """
    version: str = ""
    """Its version of peergrid."""
    protocol: int | None = None
    """Its version of the protocol, if that is known."""
    update: str = ""
    """Why it should be updated, or `""`."""
    copy: str | UnsetType = UNSET
    """The address of a second machine with the same identity, which was turned away within the last
    hour.
    """
    quarantined: list[Quarantined] | UnsetType = UNSET
    """The machine's quarantines for wrong results."""


class Update(Named):
    """A machine that should be updated."""

    version: str
    """Its version of peergrid."""
    can_talk: bool
    """False if its release is too old to connect to the newest machine of the grid."""
    reason: str
    """Why it should be updated."""
    text: str
    """The name and the reason as one sentence."""
    hint: str
    """The instructions for updating it."""
    missing: list[str] = []
    """It is always empty."""


class Check(Struct):
    """One finding of `grid doctor`."""

    name: str
    """The name of the check, such as `python`, `sandbox`, `ports` or [a check of the
    network](troubleshooting.md#what-grid-doctor-says-about-the-network). A name may occur several
    times.
    """
    ok: bool | None
    """True if the check passed, false if it failed, and null for a note."""
    text: str
    """The result of the check, for people."""
    hint: str = ""
    """A remedy to try, or `""`."""


class Checks(Struct):
    """The answer to "doctor"."""

    checks: list[Check]
    """The findings."""


class Trusted(Struct):
    """A machine or a group that this machine trusts."""

    id: str
    """The machine's id, or the group `all` or `owner`."""
    name: str
    """Its name, or a description of the group."""


class Trust(Struct):
    """The answer to "trust"."""

    sandbox: bool
    """True if this machine has a sandbox."""
    trusted: list[Trusted]
    """The machines and groups that this machine trusts."""
    warning: str
    """Why this machine has no sandbox and whose jobs it runs, or `""` if it has one."""


class Access(Struct):
    """The settings that decide which folders and networks jobs can use on one machine."""

    name: str
    shares: list[str]
    """All its values of `--share`, including those for other owners."""
    has_sandbox: bool
    allows_network: bool


class Members(Struct):
    """The answer to "capacities", whose rows have only the machines' resources."""

    machines: list[Machine]
    shares: list[str] = []
    """The paths of the folders that those machines share which have the requested tags and GPUs."""
    ready_shares: list[str] = []
    """Those of the `shares` that a connected machine has."""
    shows_all: bool = False
    """True if one of those machines has no sandbox, or if there is no such machine to judge by."""
    is_trusted: bool = True
    """True if all of those machines trust this machine's jobs."""
    access: list[Access] = []
    """An entry for each of those machines."""
    owner: str = ""
    """The id of this machine's owner."""


class Cleaned(Struct):
    """The answer to "clean"."""

    environments: int
    """The number of environments that were removed."""
    caches: int
    """The number of caches of `--cache` that were removed."""
    freed_bytes: int
    """The room that this has freed."""
    shared_bytes: int
    """The size of the removed files that still take room, because uv's cache has them too."""


class Rest(Struct):
    """The answer to "pause" and to "resume"."""

    paused: bool
    """True if this machine is paused."""
    until_s: float | None
    """The time at which the pause ends, if it has an end."""
    rests_because: str
    """Why the machine rests, for people, or `""` if it doesn't."""
    busy: int
    """The slots that are still in use."""
    task_slots: int | None = None
    """Those of them in which tasks run, and not scripts."""
    scripts: list[Named] = []
    """The jobs whose scripts keep running on this machine."""


class Offer(Struct):
    """The answer to "set"."""

    slots: int
    """The machine's slots, which is 0 if it runs no tasks."""
    memory_bytes: int | None
    """The limit on the memory of all tasks, or null if there is none."""
    gpus: list[str]
    """The GPUs that it offers, by number or UUID."""
    tags: list[str]
    """The tags that you gave it."""
    running: bool = False
    """True if a peer runs, so that the values are in force."""
    busy: int = 0
    """The slots in use. After a reduction, this can exceed `slots`."""
    until_s: float | None = None
    """The time by which the running peer leaves (`--until`), or null."""
    restarted: bool = False
    """True if the command has restarted the peer."""
    settings: dict[str, str | bool | float | list[str] | None] = {}
    """The other settings, by the names of their options, such as `listen` and `when-idle`. Sizes
    are in bytes, `keep` is in seconds, and null stands for the default.
    """
