"""Finds damaged data in the home (the peer's data folder), for `grid doctor`.

The checks only read files, and they work even if the damage prevents the peer from starting.
"""

from __future__ import annotations

from collections.abc import Iterator

from grid.peer.home import ConfigError, Home
from grid.replication import aside
from grid.replication.aside import Unreadable


def obstacle(home: Home) -> ConfigError | None:
    """Return the error that damaged keys would cause when the peer starts, or None."""
    from grid.peer.members import membership

    try:
        if home.identity.exists():
            membership.read(home, membership.identity_of(home))
    except ConfigError as error:
        return error
    except OSError as error:
        return ConfigError(
            "home-unusable",
            f"{error.filename} can't be read: {error.strerror}",
            "correct the file's permissions",
        )
    return None


def findings(home: Home) -> Iterator[Unreadable]:
    """Yield the items that the peer has recorded as unreadable, then other damaged files."""
    yield from aside.unreadable(home.path)
    for path in home.damaged_json():
        yield Unreadable(
            str(path), "it is damaged and is ignored", "repair it or restore it from a backup"
        )
    if (folder := home.path / "views").is_dir():
        import msgspec

        from grid.data.sql.sources.views import View

        for path in sorted(folder.glob("*.json")):
            try:
                msgspec.json.decode(path.read_bytes(), type=View)
            except (OSError, ValueError, RecursionError) as error:
                yield Unreadable(
                    str(path),
                    f"it can't be read ({error})",
                    f"repair the file, or define the view again: grid view {path.stem} QUERY",
                )
