"""Finds the columns that only some files of a table have, as happens when an export renames one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from grid.data.sql.readers import Note
from grid.data.sql.reading.schemas import folded


def notes(kind: str, files: Iterable[tuple[str, Iterable[str]]]) -> Iterator[Note]:
    """Yield a note for each column that a file lacks. `files` pairs names with their columns.

    JSON leaves out keys without values, so there a file must also have a key that the other lacks.
    """
    distinct = {tuple(names): file for file, names in reversed([*files])}
    forms = [(file, {folded(n): n for n in names}) for names, file in distinct.items() if names]
    owners = {key: (file, names) for file, names in forms for key in names}
    for key, (owner, names) in owners.items():
        for file, own in (each for each in forms if key not in each[1]):
            extra = next((name for other, name in own.items() if other not in names), "")
            if extra or kind != "json":
                yield Note(
                    f"column {names[key]}",
                    file,
                    f"lacks the column {names[key]} of {owner}, so that is null in its rows"
                    f"{f'. It has the column {extra} instead' * bool(extra)}. Rename the column, "
                    "or write read_"
                    f"{kind.replace('tsv', 'csv')}(…, union_by_name = true) if that is intended",
                )
                break
