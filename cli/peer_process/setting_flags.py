"""Declares the options that `grid join` and `grid set` share, which are a machine's settings."""

from __future__ import annotations

from functools import partial

from cli.options import parse_grace
from cli.parameters import Flags, Repeated, option
from cli.peer_process.join_options import (
    checked_address,
    checked_advertised,
    checked_gpus,
    checked_hours,
    checked_keep,
    checked_memory,
    checked_metrics,
    checked_name,
    checked_relay_rate,
    checked_shares,
    checked_size_or_zero,
    checked_until,
)
from grid.peer.home import JoinOptions, parse_remote, parse_size
from grid.peer.offered import SLOTS_MAX

# Each of these declares an option that the help lists under the given heading. The help begins
# with the options that have no heading, and the headings follow in the order of the fields.
_when = partial(option, rich_help_panel="When it runs tasks")
_jobs = partial(option, rich_help_panel="What jobs may use")
network = partial(option, rich_help_panel="Network")
rare = partial(option, rich_help_panel="Rarely needed")


class SettingFlags(Flags, frozen=True):
    """The settings as they were typed, in the order of the help. None leaves one as it is."""

    name: str | None = option(
        metavar="NAME", help="This machine's name in the grid (default: its host name)."
    )
    slots: int | None = option(
        metavar="N",
        min=0,
        max=SLOTS_MAX,
        help="How many tasks to run at once (default: one per usable core). grid join refuses 0.",
    )
    memory: str | None = option(
        metavar="SIZE|all", help="Memory that all tasks together may use, e.g. 8G."
    )
    gpus: str | None = option(
        metavar="LIST|all|none",
        help="Offer these GPUs to tasks, by number or UUID, e.g. 0,1 (default: none).",
    )
    tag: Repeated = option(
        metavar="T",
        help='Set the tags by which jobs select this machine. Repeatable. Use "" for none.',
    )
    no_work: bool | None = _when(
        "--no-work/--work", help="Only submit and follow jobs; run no tasks here."
    )
    when_idle: bool | None = _when(
        "--when-idle/--no-when-idle",
        help="Run tasks only while nobody uses this machine and it isn't on battery.",
    )
    yields_gpus: bool | None = _when(
        "--yield-gpus/--no-yield-gpus",
        help="Leave a GPU to programs outside the grid while they compute on it (default: on).",
    )
    hours: str | None = _when(
        metavar="FROM-TO",
        help="Run tasks only at these local times, e.g. 19:00-07:00 (default: off).",
    )
    grace: str | None = _when(
        metavar="TIME",
        help="At a rest, or to get a GPU back, wait up to this long for a job with --grace "
        "(default: 30s, at most 10m).",
    )
    until: str | None = _when(
        metavar="TIME",
        help="Hand everything over and leave by then, e.g. 4h or 17:30 (default: off).",
    )
    share: Repeated = _jobs(
        metavar="PATH[:rw]",
        help="Let jobs read this folder, or also write it with :rw. For only one owner's jobs, "
        "write :ro@ID or :rw@ID. Repeatable. "
        'The folders replace those shared before. Use "" to share nothing.',
    )
    allow_network: bool | None = _jobs(
        "--allow-network/--no-network", help="Also run jobs that ask for the network."
    )
    cores: int | None = _jobs(
        metavar="N", min=1, help="Limit all jobs together to N CPU cores, on Linux."
    )
    scratch: str | None = _jobs(
        metavar="SIZE",
        help="Disk space for each job's working files (default: 90% of the free space).",
    )
    cache_size: str | None = _jobs(
        metavar="SIZE", help="Disk space for the caches of jobs with --cache (default: 50G)."
    )
    storage: str | None = _jobs(
        metavar="SIZE",
        help="Disk space for grid://, e.g. 500G or 0 (default: 40% of the free space).",
    )
    keep: str | None = _jobs(
        metavar="TIME",
        help="How long to keep ended jobs and their files, e.g. 90d "
        "(default: 30d, and until the files are downloaded).",
    )
    listen: str | None = network(
        metavar="HOST:PORT",
        help="Listen on this address "
        "(default: all IPv4 and IPv6 addresses, on port 4743 or the next free one).",
    )
    advertise: Repeated = network(
        metavar="HOST[:PORT]",
        help="Tell other machines to also try this address, such as a forwarded port. "
        'Repeatable. Use "" to advertise none.',
    )
    via: Repeated = network(
        metavar="HOST[:PORT]",
        help="Also look for the grid at this member's address, such as a cloud VM's public one. "
        "Repeatable.",
    )
    discovery: bool | None = network(
        "--discovery/--no-discovery", help="Find the grid's machines on the local network by mDNS."
    )
    relay: bool | None = network(
        "--relay/--no-relay",
        help="Forward traffic between members that can't reach each other (default: on).",
    )
    relay_rate: str | None = rare(
        metavar="SIZE",
        help="Bytes per second to forward for others, e.g. 5M (default: 0, which is no limit).",
    )
    processes: int | None = rare(
        metavar="N",
        min=16,
        help="Limit on each job's processes and threads (default: 4096, plus 128 per core).",
    )
    metrics: str | None = rare(
        metavar="HOST:PORT",
        help="Serve Prometheus metrics, without authentication, e.g. at 127.0.0.1:9743 "
        "(default: off).",
    )
    trust: Repeated = rare(
        metavar="PEER|all",
        help="Run this member's jobs even if there is no sandbox here. Repeatable.",
    )

    def checked(self, *, is_service: bool = False, is_change: bool = False) -> JoinOptions:
        """Return the settings as the peer's options. Raises ControlError if a value is invalid.

        `is_change` is true for `grid set`. A uselessly small `--memory` is then an error and not a
        warning, and the GPUs are not checked, because a running peer may see other ones.
        """
        return JoinOptions(
            via=tuple(map(parse_remote, self.via or ())),
            listen=checked_address(self.listen),
            advertised=checked_advertised(self.advertise) if self.advertise else None,
            relay=self.relay,
            relay_bytes_per_s=checked_relay_rate(self.relay_rate),
            metrics=checked_metrics(self.metrics),
            slots=self.slots or None,
            cores=self.cores,
            processes=self.processes,
            cache_bytes=parse_size(self.cache_size) if self.cache_size else None,
            scratch_bytes=parse_size(self.scratch) if self.scratch else None,
            storage_bytes=checked_size_or_zero(self.storage),
            memory_bytes=checked_memory(self.memory, refuses=is_change) if self.memory else None,
            keep_s=None if self.keep is None else checked_keep(self.keep),
            tags=tuple(filter(None, self.tag)) if self.tag else None,
            gpus=self.gpus if is_change else checked_gpus(self.gpus),
            shares=checked_shares(self.share) if self.share else None,
            name=checked_name(self.name),
            no_work=True if self.slots == 0 else self.no_work,
            when_idle=self.when_idle,
            yields_gpus=self.yields_gpus,
            hours=checked_hours(self.hours),
            grace_s=parse_grace(self.grace),
            until_s=checked_until(self.until, is_service),
            discovery=self.discovery,
            allow_network=self.allow_network,
            trust=tuple(self.trust or ()),
        )
