"""Loads the TOML files in `scenarios/`, which describe a simulation's machines, jobs and faults."""

from __future__ import annotations

import tomllib
from math import inf
from pathlib import Path
from typing import Any

import msgspec

FOLDER = Path(__file__).with_name("scenarios")


class Job(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One job. `submitter` is a host's number, or -1 for any host.

    `tasks` and `mean_s` are the number and the mean duration of the tasks in one run of `program`.
    The job is submitted with `-d` if it `detaches`. Only `simulations.queues` uses `after`, which
    has the numbers of earlier jobs, and `cancel_s`, the time from acceptance to cancellation.
    """

    program: str = "sums"
    tasks: int = 120
    mean_s: float = 0.2
    at_s: float = 2.0
    submitter: int = -1
    replicas: int = 5
    strict: bool = False
    alone_after_s: float = 10.0
    retries: int = 0
    verify: str = "none"
    cpus: int = 1
    gpus: float = 0.0
    tags: tuple[str, ...] = ()
    priority: int = 0
    detaches: bool = True
    script_on: str = ""
    is_command: bool = False
    is_resumable: bool = False
    memory_bytes: int = 0
    timeout_s: float = 0.0
    after: tuple[int, ...] = ()
    cancel_s: float = inf


class Size(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The resources that one machine offers."""

    slots: int
    memory_bytes: int = 8 << 30
    gpus: int = 0
    tags: tuple[str, ...] = ()
    is_too_old: bool = False
    """True if every task dies of SIGILL here. Only `simulations.queues` uses this."""


class Link(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings of all network links.

    The probabilities apply to each datagram. Streams are only delayed, and share the bandwidth of
    their sender's link.
    """

    latency_s: float = 0.002
    bytes_per_s: float = inf
    jitter_s: float = 0.003
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0


class Site(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A private network, and the numbers of the hosts that start behind its NAT.

    A simultaneous open gets through the router only if it `keeps_ports`.
    """

    hosts: tuple[int, ...] = ()
    keeps_ports: bool = True


class Disk(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings of all disks. The probabilities apply to each fsync or step of the journal."""

    latency_s: float = 0.0005
    jitter_s: float = 0.001
    stall: float = 0.0
    stall_s: float = 1.0
    failure: float = 0.0


class Fault(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A source of faults. `simulations.faults` defines each `kind` and its `options`."""

    kind: str
    options: dict[str, Any] = {}


class Scenario(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The description of one simulation.

    Faults happen until `faults_s`, or until all jobs are final. All faults are then repaired, and
    the jobs must become final within `settle_s`.

    - `dht` makes peers find each other through the real DHT instead of a simple directory.
    - `followers` is the number of users who follow each job's output. 0 means one on every machine.
    - `small_batches` sends one log entry per message, and takes snapshots early and sends them in
      small chunks. Large messages could hide bugs that depend on the order of delivery.
    - `steady` means that no fault in this scenario may cause a job to change its leader.
    - `leaderships_max` limits the number of leaders in a world. It is for faults that may be
      mistaken for a failure at first, but to which the peers must adapt.
    - `ends_despite_faults` means that the jobs must become final within `faults_s`.
    - `small_volumes` moves a job's finished work to disk after a few calls, in small pieces. A
      short world then meets what a real job meets after hours.
    - `plain_links` leaves out handshakes, encryption and pings, which large worlds can't afford.
    - `site` puts hosts behind NATs, and `without_udp` has the numbers of hosts that can't use UDP.
      Both need `dht`, because the directory knows nothing of tunnels.
    - `gpus` is the number of GPUs that each machine offers.
    - `machine` gives each machine its own resources, in place of `slots` and `gpus`.
    - `is_lean` is for thousands of jobs. It leaves out the checks of `ledger.py`, which keep every
      replica in memory, and delivers each announcement to a peer only once.
    - `expects` names counters of the report that must not stay zero. A world in which its faults
      never struck would otherwise pass without having tested anything.
    - `borrowed` has the numbers of the hosts that have joined with `--until`.
    - `after` lists what happens once the jobs have ended (see `aftermath.py`).
    - `is_drawn` means that the seed chooses everything else (see `drawn.py`). All machines then
      have one owner, and a branch lists only a few of its ancestors.
    """

    name: str
    about: str
    peers: int = 5
    slots: int = 2
    faults_s: float = 60.0
    settle_s: float = 120.0
    dht: bool = False
    followers: int = 0
    small_batches: bool = False
    in_swarm: bool = True
    steady: bool = False
    leaderships_max: float = inf
    ends_despite_faults: bool = False
    small_volumes: bool = False
    plain_links: bool = False
    gpus: int = 0
    machine: tuple[Size, ...] = ()
    is_lean: bool = False
    expects: tuple[str, ...] = ()
    is_drawn: bool = False
    borrowed: tuple[int, ...] = ()
    after: tuple[str, ...] = ()
    without_udp: tuple[int, ...] = ()
    site: tuple[Site, ...] = ()
    link: Link = Link()
    disk: Disk = Disk()
    job: tuple[Job, ...] = (Job(),)
    fault: tuple[Fault, ...] = ()

    def __post_init__(self) -> None:
        if (self.site or self.without_udp) and not self.dht:
            raise ValueError(f"the scenario {self.name} has NATs or blocks UDP: add `dht = true`")


def names(swarm: bool = False) -> list[str]:
    """Return the names of all scenarios. With `swarm`, return only those that have `in_swarm`
    set.
    """
    found = sorted(path.stem for path in FOLDER.glob("*/*.toml"))
    return [name for name in found if load(name).in_swarm] if swarm else found


def load(name: str) -> Scenario:
    """Return the named scenario. Raises FileNotFoundError or msgspec.ValidationError."""
    path = next(FOLDER.glob(f"*/{name}.toml"), FOLDER / f"{name}.toml")
    data = tomllib.loads(path.read_text("utf-8"))
    for fault in data.get("fault", ()):
        kind = fault.pop("kind")
        options = dict(fault)
        fault.clear()
        fault.update(kind=kind, options=options)
    return msgspec.convert({"name": name, **data}, Scenario)
