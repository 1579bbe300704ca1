"""Runtime filters: the keys of a join's small side remove rows of the other side before they move.
No I/O.

A filter is a semi join in an earlier stage, which waits for the small side. Rules this file keeps:

- it removes only rows that the join would drop, so any filter may be left out again;
- it sinks only through operators that hand the key on unchanged and don't count rows, and only into
  stages that nothing else reads;
- no stage waits for itself.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from grid.data.sql import plan
from grid.data.sql.plan import Kind, Node
from grid.data.sql.protobuf import every, field, fields, get, packed
from grid.data.sql.stages import Stage

BYTES_MIN, BYTES_MAX = 64 << 10, 2 << 20
"""Every task fetches the whole small side. Between these sizes, it depends on the task whether that
pays.
"""
INPUT_RATIO = 8
"""A task's own input is at least so many times larger than the small side."""
PIECES_MAX = 256
"""Each may cost every task a request."""
_DROPS_UNMATCHED = (plan.INNER, plan.LEFT, plan.LEFT_SEMI, plan.LEFT_ANTI, plan.RIGHT_SEMI)
"""Joins in which a right row without a match has no effect."""
_EXACT_TYPES = (*range(3, 11), 14, 17, 32)
"""Integers, strings and dates in `ArrowType`. Groups and joins needn't agree on which floats are
equal.
"""


class _Column(NamedTuple):
    at: int
    name: str


class _Keys(NamedTuple):
    """The values that a join can match."""

    distinct: Node
    null_equality: int


def added(stages: list[Stage]) -> list[Stage]:
    """Return the stages with filters, wherever a condition may leave a join few keys."""
    placer = _Placer(stages)
    for stage in reversed(stages):  # from the top, for one filter makes the next worthwhile
        for node in stage.root.walk():
            if node.kind == Kind.HASH_JOIN:
                placer.add(node)
    return placer.stages


def pruned(node: Node) -> Node:
    """Return a plan that has its files without the filters whose small side turned out to be
    large.
    """
    node = replace(node, inputs=tuple(map(pruned, node.inputs)))
    if not node.is_runtime_filter:
        return node
    keys, rows = node.inputs
    worth = min(BYTES_MAX, max(BYTES_MIN, rows.input_bytes // rows.partitions // INPUT_RATIO))
    pieces = sum(len(group) for scan in keys.walk() for group in scan.groups)
    return node if keys.input_bytes <= worth and pieces <= PIECES_MAX else rows


class _Placer:
    def __init__(self, stages: list[Stage]) -> None:
        self.stages = list(stages)
        self._readers = Counter(need for stage in stages for need in stage.needs)

    def add(self, join: Node) -> None:
        """Filter by the first of a join's keys that comes from an earlier stage."""
        scan = _stage_scan(join.inputs[0])
        if scan is None or scan.stage is None or join.join_type not in _DROPS_UNMATCHED:
            return
        before = self._lineage(scan.stage)
        has_condition = any(
            node.kind == Kind.FILTER
            for number in before
            for node in self.stages[number].root.walk()
        )
        if not has_condition or get(join.settings, plan.JOIN_IS_NULL_AWARE):
            return
        for pair in every(join.settings, plan.JOIN_KEYS):
            left, right = _column(get(pair, 1)), _column(get(pair, 2))
            if left is not None and right is not None and _types(scan)[left.at] in _EXACT_TYPES:
                keys = _Keys(_distinct(scan, left.at), get(join.settings, plan.JOIN_NULL_EQUALITY))
                if self._sink(join.inputs[1], right, keys, before):
                    return

    def _lineage(self, number: int) -> set[int]:
        """Return a stage and all that it waits for."""
        found: set[int] = set()
        new = {number}
        while new:
            found |= new
            new = {need for each in new for need in self.stages[each].needs} - found
        return found

    def _sink(self, node: Node, column: _Column, keys: _Keys, barred: set[int]) -> bool:
        """Put a filter into the earliest stage that `node` has the column from; return whether
        there is one.
        """
        while origin := _origin(node, column):
            node = node.inputs[origin[0]]
            # its name is a number only in the files
            column = origin[1] if node.stage is None else column
        if node.stage is None or node.stage in barred or self._readers[node.stage] > 1:
            return False
        stage = self.stages[node.stage]
        is_filtered = (
            stage.body.kind == Kind.HASH_JOIN
            and not stage.body.text
            and not stage.body.is_runtime_filter
        )
        # `Cutter` adds semi joins, too
        if not is_filtered and not self._sink(stage.root, column, keys, barred):
            self.stages[node.stage] = replace(stage, root=_filtered(stage.root, column, keys))
        return True


def _column(expression: bytes) -> _Column | None:
    found = get(expression, plan.COLUMN, None)
    return (
        None
        if found is None
        else _Column(get(found, plan.COLUMN_INDEX), get(found, plan.COLUMN_NAME, b"").decode())
    )


def _origin(node: Node, column: _Column) -> tuple[int, _Column] | None:
    """Return the input that a column comes from, and what it is there; None if a filter can't move
    below `node`.
    """
    if "fetch=" in node.text or "lim=" in node.text:
        return None
    if node.kind in (Kind.COALESCE, Kind.REPARTITION):
        return 0, column
    if node.kind == Kind.PROJECTION or (node.kind == Kind.AGGREGATE and _has_plain_groups(node)):
        values = every(
            node.settings,
            plan.PROJECTION_VALUES if node.kind == Kind.PROJECTION else plan.AGGREGATE_KEYS,
        )
        below = _column(values[column.at]) if column.at < len(values) else None
        return below and (0, below)
    if node.kind not in (Kind.FILTER, Kind.HASH_JOIN):
        return None
    if kept := packed(node.settings, plan.KEPT_COLUMNS):
        column = column._replace(at=kept[column.at])
    if node.kind == Kind.FILTER:  # a condition on a file costs less than a join
        return None if node.inputs[0].kind == Kind.PARQUET_SCAN else (0, column)
    if node.join_type in (plan.LEFT_SEMI, plan.RIGHT_SEMI):
        return int(node.join_type == plan.RIGHT_SEMI), column
    if node.join_type != plan.INNER or (left := _stage_scan(node.inputs[0])) is None:
        return None
    width = len(_types(left))
    return (0, column) if column.at < width else (1, column._replace(at=column.at - width))


def _has_plain_groups(aggregate: Node) -> bool:
    """ROLLUP and its kin count a row in groups that lack its key."""
    return packed(aggregate.settings, plan.AGGREGATE_SETS) == [0] * len(
        every(aggregate.settings, plan.AGGREGATE_KEYS)
    )


def _filtered(node: Node, column: _Column, keys: _Keys) -> Node:
    """Return a stage's plan with the filter as far down as it goes."""
    if _stage_scan(node) is None and (origin := _origin(node, column)):
        inputs = (
            _filtered(below, origin[1], keys) if at == origin[0] else below
            for at, below in enumerate(node.inputs)
        )
        return replace(node, inputs=tuple(inputs))
    settings = field(
        plan.JOIN_KEYS, field(1, plan.column(0, "key")) + field(2, plan.column(*column))
    )
    settings += field(plan.JOIN_TYPE, plan.RIGHT_SEMI)
    settings += field(plan.JOIN_NULL_EQUALITY, keys.null_equality)
    return Node(
        Kind.HASH_JOIN, settings, (keys.distinct, node), node.partitions, is_runtime_filter=True
    )


def _stage_scan(node: Node) -> Node | None:
    """Return the scan of a stage's output, if `node` has just its columns."""
    node = node.inputs[0] if node.kind == Kind.COALESCE else node
    return node.inputs[0] if node.inputs and node.inputs[0].stage is not None else None


def _schema(scan: Node) -> bytes:
    return bytes(get(get(scan.settings, plan.SCAN_CONFIG), plan.CONFIG_SCHEMA, b""))


def _types(scan: Node) -> list[int]:
    return [
        next(fields(get(each, plan.FIELD_TYPE)))[0]
        for each in every(_schema(scan), plan.SCHEMA_FIELDS)
    ]


def _distinct(scan: Node, at: int) -> Node:
    """Return each value of a column once: a semi join visits every match."""
    settings = field(plan.AGGREGATE_KEYS, plan.column(at, str(at)))
    settings += field(plan.AGGREGATE_NAMES, "key")
    settings += field(plan.AGGREGATE_MODE, plan.SINGLE) + field(plan.AGGREGATE_SETS, b"\0")
    return Node(
        Kind.AGGREGATE,
        settings + field(plan.AGGREGATE_SCHEMA, _schema(scan)),
        (Node(Kind.COALESCE, inputs=(scan,)),),
    )
