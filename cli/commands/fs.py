"""Implements `grid ls`, `grid rm`, `grid mv` and `grid fsck`.

These commands work on grid://, the file system that the grid's machines share and replicate. They
use the same client, `grid.api.remote_files.fs`, as users' scripts do. The commands that copy data
are in `fs_transfer.py`.
"""

from __future__ import annotations

import errno
import posixpath
from contextlib import suppress

from msgspec import UNSET

from cli.display.console import console
from cli.display.text import clean, format_age, listed, table
from cli.errors import FAILED, Exit, UsageError
from cli.options import JSON
from cli.parameters import argument, option
from cli.records import Changed, Entries, Entry
from grid.api.remote_files import fs, fs_link
from grid.ipc import file_requests
from grid.ipc.answers.files import CutOff, FileReport, Store
from grid.ipc.control_client import ControlError, typed
from grid.ipc.patterns import has_magic, matcher
from grid.ipc.phrases import command, format_size, plural

URLS = argument(metavar="grid://PATH...", help="Paths or patterns, such as 'grid://logs/*.txt'.")
NO_CLOBBER = option("--no-clobber", "--if-absent", "-n", help="Fail rather than replace a file.")

Matches = dict[str, list[fs.Info]]
"""Maps each path that a pattern matches to the files at or below it."""


def remote(url: str) -> str:
    """Return the path in a grid:// URL. Raises UsageError if `url` has no such prefix.

    Without the prefix, a local name could be mistaken for a file on the grid. For example, the
    shell expands `*` to local names.
    """
    if not fs.is_url(url):
        raise UsageError(
            f"{url} is not a path on the grid", f"write: {command('grid://' + url.lstrip('/'))}"
        )
    return fs.normal(url)


def is_folder(path: str) -> bool:
    """Return whether the grid has a folder of this name."""
    try:
        return fs.stat(path).is_dir
    except FileNotFoundError:
        return False


def matches(url: str) -> Matches:
    """Return the files and folders that the path or pattern `url` matches.

    Raises FileNotFoundError if nothing matches.

    For example, `grid://logs/202*` may give {"logs/2024": [all files below that folder]}.
    """
    pattern = remote(url)
    # `glob` lists only files, including those below a matching folder. Each is assigned here to the
    # path that has matched. The pattern "" is the root folder, which may be empty.
    files = _warn_if_stale(fs.glob(pattern))
    fits_pattern = matcher(pattern, whole=True)
    if pattern and not files:
        raise fs.error(errno.ENOENT, pattern)
    files_by_match: Matches = {}
    for info in files:
        matched_path = pattern
        if pattern and not f"{info.path}/".startswith(f"{pattern}/"):
            # A wildcard has matched. Take the outermost folder that fits, or else the file itself.
            parts = info.path.split("/")
            matched_path = next(
                filter(fits_pattern, ("/".join(parts[:count]) for count in range(1, len(parts)))),
                info.path,
            )
        files_by_match.setdefault(matched_path, []).append(info)
    return files_by_match


def _warn_if_stale(listing: fs.Listing) -> fs.Listing:
    """Warn the user if the listing may be out of date, and return it.

    A listing is `stale` if most of the machines that keep the list of files were unreachable.
    """
    if listing.stale:
        console.alert(f"{fs.STALE} until they are back. To see which machines: grid fsck")
        name_unreachable()
    return listing


def name_unreachable() -> None:
    """Warn the user of the machines that are running but can't be reached, if there are any."""
    # This only adds to another message, which must not be lost if the peer has stopped.
    with suppress(OSError):
        _say_unreachable(typed(list[CutOff], fs_link.ask(file_requests.Unreachable())))


def _say_unreachable(machines: list[CutOff]) -> None:
    for each in machines:
        console.alert(clean(f"{each.name} is running but can't be reached from here: {each.why}"))
    if machines:
        console.alert("To find out what would help, type: grid doctor")


def ls(
    url: str = argument(
        default="grid://", metavar="[grid://PATH]", help="A folder, a file or a pattern."
    ),
    recursive: bool = option("--recursive", "-r", "-R", help="List the files in all subfolders."),
    long: bool = option("--long", "-l", help="Show each file's size, number of copies and age."),
    json: bool = JSON,
) -> None:
    """List the grid's files."""
    stale = False
    try:
        listing = _warn_if_stale(fs.ls(url, recursive))
        entries, stale = list(listing), listing.stale
    except FileNotFoundError:
        if not has_magic(url):
            raise
        # No file or folder has this very name, so treat it as a pattern.
        entries = []
        for matched_path, files in matches(fs_link.SCHEME + fs.normal(url)).items():
            if recursive or files[0].path == matched_path:
                entries += files
            else:
                # The match is a folder, which is an `Info` that has only a path.
                entries.append(fs.Info(matched_path))
    if json:
        console.record(Entries([_entry(info) for info in entries]))
    elif not entries and stale:
        console.say("The machines within reach know of no files. See: grid fsck")
    elif not entries:
        console.say("The grid has no files. Store some: grid put PATH grid://")
    elif long:
        console.lines(table(("path", "size", "copies", "written"), map(_cells, entries)))
    else:
        console.data("\n".join(clean(info.url) + ("/" if info.is_dir else "") for info in entries))


def _entry(info: fs.Info) -> Entry:
    if info.is_dir:
        return Entry(info.url, "directory", info.size)
    return Entry(
        info.url,
        "file",
        info.size,
        info.modified_s,
        info.copies,
        [*info.holders],
        info.digest() or UNSET,
    )


def _cells(info: fs.Info) -> tuple[str, ...]:
    if info.is_dir:
        return info.url + "/", "", "", ""
    return info.url, format_size(info.size), str(info.copies), format_age(info.modified_s)


def rm(
    urls: list[str] = URLS,
    recursive: bool = option("--recursive", "-r", "-R", help="Remove folders, too."),
    force: bool = option("--force", "-f", help="Ignore paths that don't exist."),
    json: bool = JSON,
) -> None:
    """Permanently remove files from the grid. Their space is usually freed in a minute."""
    files_by_match: Matches = {}
    for url in urls:
        if not remote(url):
            raise UsageError(
                "grid:// is the root folder, which contains every member's files",
                "to remove them all: grid rm -r 'grid://*'",
            )
        try:
            files_by_match |= matches(url)
        except FileNotFoundError:
            if not force:
                raise
    for matched_path, files in files_by_match.items():
        # If the first file lies below the match, the match is a folder.
        if files[0].path != matched_path and not recursive:
            raise ControlError(
                "folder",
                f"grid://{matched_path} is a folder",
                "to remove it and its contents, add -r",
            )
    _report(fs.remove(*files_by_match, recursive=recursive), "removed")


def mv(
    urls: list[str] = argument(
        metavar="grid://FROM... grid://TO",
        help="The sources and the new name. If TO ends with / or is a folder, move the sources "
        "into it.",
    ),
    no_clobber: bool = NO_CLOBBER,
    replace: bool = option(
        help="When moving a folder, replace the folder TO and everything in it."
    ),
    json: bool = JSON,
) -> None:
    """Rename files or folders on the grid, each one atomically."""
    *sources, url = urls
    if not sources:
        raise UsageError(
            "both a source and a new name are required",
            "for example: grid mv grid://draft.csv grid://final.csv",
        )
    target = remote(url)
    old_paths = [old_path for source in sources for old_path in matches(source)]
    is_into_folder = len(old_paths) > 1 or (
        not replace and (url.endswith("/") or is_folder(target))
    )
    # This maps each new path to the old one. Two sources with one name would share an entry.
    moves = {
        f"{target}/{posixpath.basename(old_path)}" if is_into_folder else target: old_path
        for old_path in old_paths
    }
    if len(moves) < len(old_paths):
        raise UsageError("several sources have the same name", "move them into different folders")
    moved_files = sum(
        fs.rename(old_path, new_path, not no_clobber, replace=replace)
        for new_path, old_path in moves.items()
    )
    _report(moved_files, "moved")


def _report(files: int, verb: str) -> None:
    console.report(Changed(files), f"{plural(files, 'file')} {verb}")


def fsck(
    scrub: bool = option(help="First read every copy, and repair the damaged ones."),
    accept_loss: bool = option(
        help="If most machines that kept the list of files in grid:// are lost for good, accept "
        "the remaining machines' list."
    ),
    create: bool = option(
        help="Allow storing the grid's first file while most machines are switched off. "
        "Any files that they have are merged in when they return."
    ),
    json: bool = JSON,
) -> None:
    """Show how much of grid:// each machine stores, and check that all files have enough copies.

    The command fails if a file can't be read.
    """
    console.busy("checking")
    answer = fs_link.ask(file_requests.Check(scrub, accept_loss, create))
    report = typed(FileReport, answer)
    if json:
        console.record(answer)
    else:
        rows = [
            (
                peer.name,
                format_size(peer.used_bytes),
                format_size(peer.quota_bytes),
                str(peer.damaged),
                _cache_use(peer),
            )
            for peer in report.peers
        ]
        console.lines(table(("machine", "used", "quota", "damaged", "read cache"), rows))
        console.data(f"{plural(report.files, 'file')}, {format_size(report.bytes)}")
        console.note("This counts only grid://, and not jobs' results, packages or caches.")
        if under_replicated := report.under_replicated:
            console.data(
                f"{plural(under_replicated, 'file')} with fewer than {report.wanted} copies: "
                "more copies will be made on machines that have free space"
            )
        if lost := report.unavailable:
            names = listed([f"grid://{clean(path)}" for path in report.examples[:3]])
            console.data(
                f"{plural(lost, 'file')} without a good copy on any reachable machine, "
                f"such as {names}"
            )
        _explain_absence(report)
    if report.unavailable:
        raise Exit(FAILED)


def _cache_use(peer: Store) -> str:
    """Describe a machine's cache of the files that it has read."""
    used = peer.cache_bytes
    limit = peer.cache_limit_bytes
    return "-" if used is None or limit is None else f"{format_size(used)} of {format_size(limit)}"


def _explain_absence(report: FileReport) -> None:
    """Name the machines that a report of `grid fsck` lacks, and say what to do about them.

    `absent` has the members that did not answer, and `unreachable` the machines that are known to
    be running but are cut off. `unavailable` counts the files that have no reachable copy.
    """
    if report.stale:
        console.alert(f"{fs.STALE}, and no space is freed.")
    _say_unreachable(report.unreachable)
    if report.unreachable:
        return
    if report.absent and (report.stale or report.unavailable):
        console.alert(
            clean(
                f"There is no answer from {listed(report.absent)}. "
                "If a peer has stopped, type grid join -d on its machine."
            )
        )
    # A machine `keeps_names` if it has a replica of the list of files. One such survivor can
    # continue the list. Without any, the list must be created.
    if report.stale and any(peer.keeps_names for peer in report.peers):
        console.alert("If those machines are permanently lost: grid fsck --accept-loss")
    elif report.stale:
        console.alert("To create grid:// without them: grid fsck --create")
