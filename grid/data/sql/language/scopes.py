"""Records which columns are visible at a point of a query, and looks names up among them.

A name matches in any case, whether or not it is quoted. If several columns match, those with
exactly the same spelling win, so a table may have both `id` and `ID`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias, TypeVar

from sqlglot import exp

from grid.data.sql.language.dialect import call, identifier

T = TypeVar("T")


@dataclass(eq=False)
class Field:
    """A column of a table or of a query's result.

    Each `exp.Column` that has been resolved has its field in `meta["field"]`.
    """

    name: str
    inputs: list[Field] = field(default_factory=list)
    """The fields that supply this field's values, such as those of both sides of a UNION."""
    item: exp.Expr | None = None
    """The `exp.Alias` that computes the field, if it is an item of a SELECT."""
    type: Any = None
    """The field's Arrow type, or None if that has not been determined."""
    table: str = ""
    """The name by which DataFusion knows the field's table, or "" for a query's result."""
    relation: exp.Expr | None = None
    """The item of FROM that has this field, if `table` is set."""
    qualifiers: tuple[str, ...] = ()
    """The names that the user may put before the field's name, the most explicit one first."""
    is_padded: bool = False
    """True if an outer join can fill the field with nulls."""
    is_key: bool = False
    """True for the key of a FULL JOIN with USING, which has the value of either input."""

    def __deepcopy__(self, memo: dict[int, Any]) -> Field:
        # sqlglot copies `meta` with a node. The copy must refer to the same field.
        return self

    def reference(self) -> exp.Expr:
        """Return an expression that reads this field."""
        if self.is_key:
            return call("coalesce", *(each.reference() for each in self.inputs))
        table = identifier(self.table) if self.table else None
        node = exp.Column(this=identifier(self.name), table=table)
        node.meta["field"] = self
        return node


@dataclass(eq=False)
class Scope:
    """The columns of one FROM clause. A resolved `exp.Select` has its scope in `meta["scope"]`."""

    outer: Scope | None = None
    """The scope of the query that contains this one, if its columns are visible here."""
    fields: list[Field] = field(default_factory=list)
    """The columns that `*` selects. A join with USING has one entry for each key."""
    qualified: list[Field] = field(default_factory=list)
    """The columns that can be named together with their table."""
    is_known: bool = True
    """False if the columns of some table are unknown, so that a name may refer to one of those."""
    is_correlated: bool = False
    """True if the query, or a query within it, refers to a column of an outer scope."""

    def __deepcopy__(self, memo: dict[int, Any]) -> Scope:
        return self

    def chain(self) -> list[Scope]:
        """Return this scope and those around it, from the innermost to the outermost."""
        return [self, *self.outer.chain()] if self.outer else [self]

    def of_table(self, table: str) -> list[Field]:
        """Return the columns of the table that is called `table` here, if there is one."""
        # A table's first name wins over the other names of any table, such as `a` for 'a.csv'.
        for rank in (slice(1), slice(1, None)):
            pairs = [(name, each) for each in self.qualified for name in each.qualifiers[rank]]
            if matches := matching(table, pairs, lambda pair: pair[0]):
                return list(dict.fromkeys(each for _, each in matches))
        return []

    def find(self, parts: list[str]) -> tuple[list[Field], list[str]]:
        """Look up a dotted name. Return the matching fields, and the parts that are left over.

        The name may begin with a table, and may end with the members of a struct.
        """
        # Try `table.column`, and then `schema.table.column`.
        for column_index in (1, 2):
            if parts[column_index:] and (
                matches := named(parts[column_index], self.of_table(parts[column_index - 1]))
            ):
                return matches, parts[column_index + 1 :]
        return named(parts[0], self.fields), parts[1:]


Fields: TypeAlias = list[Field] | None
"""The columns of a table or of a query's result, or None if they are unknown."""


class Cte(NamedTuple):
    """A table that is defined by WITH."""

    node: exp.CTE
    fields: Fields


Ctes = tuple[Cte, ...]
"""The WITH tables that are visible, from the outermost to the innermost."""


def item_behind(node: exp.Expr) -> exp.Expr | None:
    """Return the item of a SELECT that computes `node`, if `node` is a column of a subquery."""
    field: Field | None = node.unnest().meta.get("field")
    while field and not field.item and len(field.inputs) == 1:
        field = field.inputs[0]
    return field.item if field else None


def matching(name: str, candidates: Iterable[T], key: Callable[[T], str] = str) -> list[T]:
    """Return the candidates that are spelled like `name`, or else those that differ in case."""
    lower = name.lower()
    matches = [each for each in candidates if key(each).lower() == lower]
    return [each for each in matches if key(each) == name] or matches


def named(name: str, fields: Iterable[Field]) -> list[Field]:
    """Return the fields that `name` refers to."""
    return matching(name, fields, lambda each: each.name)


def unused(name: str, taken: Iterable[str], separator: str = "_") -> str:
    """Return `name`, with the lowest number appended that sets it apart from the names `taken`."""
    taken = set(taken)
    count = 1
    while f"{name}{separator}{count}" in taken:
        count += 1
    return f"{name}{separator}{count}"
