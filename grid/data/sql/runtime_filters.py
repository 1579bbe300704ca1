"""Adds runtime filters to a query's stages, so that fewer rows are shuffled between machines.

A query runs in stages. A stage's tasks write their rows to files, which later stages read.

Suppose that a query joins all sales with the shops of one city. Most sales have no match, but they
would all be shuffled before the join drops them. A runtime filter drops them earlier. It is a semi
join that keeps only the rows whose key occurs in the original join's small (left) side. The filter
is placed in the stage that produces the large (right) side, so that stage has to wait for the small
side:

    stage 1    shops, filtered by city                            the small side
    stage 2    sales SEMI JOIN (the distinct keys of stage 1)     the large side, with the filter
    stage 3    stage 1 JOIN stage 2

The task that plans the query (`planner.py`) calls `added` to insert filters wherever they might
help. Just before a stage runs, the real size of the small side is known. The script then calls
`pruned` to remove the filters that would cost too much. This module does no I/O.

A plan is a tree of `Node`s, and rows flow from its leaves to its root. A node's `settings` are
DataFusion's protobuf message for the operator. `get`, `every` and `packed` read a field of such a
message by its number, `field` encodes one, and `plan.py` names the numbers.

These rules keep the query correct:

- A filter removes only rows that the join would drop anyway, so removing a filter is always safe.
- A filter moves down the plan only through operators that leave the key unchanged and have no row
  limit. A filter enters a stage only if the stage's output has a single reader, because a second
  reader might need the dropped rows.
- A filter never enters a stage that the small side depends on, since that stage would then wait for
  itself.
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
"""The bounds on the size of the small side, which every task must fetch in full.

A filter is worthwhile if the small side is at most `BYTES_MIN`, and never if it exceeds
`BYTES_MAX`. In between, `INPUT_RATIO` decides.
"""
INPUT_RATIO = 8
"""A filter pays off if a task's input is at least this many times as large as the small side."""
PIECES_MAX = 256
"""The maximum number of files that the small side may have. Every task may need one request to
fetch each file.
"""
_DROPS_UNMATCHED = (plan.INNER, plan.LEFT, plan.LEFT_SEMI, plan.LEFT_ANTI, plan.RIGHT_SEMI)
"""The join types in which a right row without a match has no effect on the result."""
_EXACT_TYPES = (*range(3, 11), 14, 17, 32)
"""The key types that can be filtered: integers, strings and dates. The numbers are field numbers of
`ArrowType`, the protobuf message with which DataFusion describes a column's type.

Floats are excluded, because grouping and joining may disagree about which floats are equal.
"""


class _Column(NamedTuple):
    """The index and name of a column in an operator's output."""

    at: int
    name: str


class _Keys(NamedTuple):
    """A plan for the distinct keys of a join's small side, and the join's rule for null keys."""

    distinct: Node
    null_equality: int


def added(stages: list[Stage]) -> list[Stage]:
    """Return the stages with runtime filters added.

    A join gets a filter only if a condition, such as a WHERE clause, restricts its small side.
    Without a condition, that side is unlikely to have few keys.
    """
    placer = _Placer(stages)
    # Start with the last stage. A filter shrinks the side that it is applied to. That can make a
    # filter for an earlier join worthwhile.
    for stage in reversed(stages):
        for node in stage.root.walk():
            if node.kind == Kind.HASH_JOIN:
                placer.add(node)
    return placer.stages


def pruned(node: Node) -> Node:
    """Return the plan `node` without the filters whose small side turned out to be too large.

    The input files must already be assigned to the plan's scans, because the decision uses the
    files' sizes.
    """
    node = replace(node, inputs=tuple(map(pruned, node.inputs)))
    if not node.is_runtime_filter:
        return node
    # A filter's inputs are the small side's keys and the large side's rows. `input_bytes` and
    # `splits` give the total size and the list of the files that a plan reads.
    keys, rows = node.inputs
    max_key_bytes = min(
        BYTES_MAX, max(BYTES_MIN, rows.input_bytes // rows.partitions // INPUT_RATIO)
    )
    return node if keys.input_bytes <= max_key_bytes and len(keys.splits) <= PIECES_MAX else rows


class _Placer:
    """Inserts filters into its own copy of the list of stages.

    1. `add` checks that a join qualifies, and builds a plan for the small side's distinct keys.
    2. `_push_into_stage` follows the large side's key column upstream, stage by stage, to choose a
       stage.
    3. `_filtered` follows it down that stage's plan, and inserts the semi join where it stops.
    """

    def __init__(self, stages: list[Stage]) -> None:
        self.stages = list(stages)
        # A stage's number is its index, and `stage.needs` has the numbers of the stages that it
        # reads.
        self._readers = Counter(need for stage in stages for need in stage.needs)
        """The number of readers of each stage's output, by the stage's number."""

    def add(self, join: Node) -> None:
        """Add a filter for `join` if possible, on the first key that can be traced to a stage."""
        # The small side must be the stored output of a stage, so that the filter can read it too.
        # `node.stage` is that stage's number on such a scan, and None on every other node.
        scan = _stage_scan(join.inputs[0])
        if scan is None or scan.stage is None or join.join_type not in _DROPS_UNMATCHED:
            return
        small_side_stages = self._with_ancestors(scan.stage)
        has_condition = any(
            node.kind == Kind.FILTER
            for number in small_side_stages
            for node in self.stages[number].root.walk()
        )
        # A null-aware join implements NOT IN. A null key on its right side matches nothing and yet
        # changes the result, so it must not be dropped.
        if not has_condition or get(join.settings, plan.JOIN_IS_NULL_AWARE):
            return
        for pair in every(join.settings, plan.JOIN_KEYS):
            # The protobuf fields 1 and 2 of a pair are the left and the right key.
            left = _column(get(pair, 1))
            right = _column(get(pair, 2))
            if left is not None and right is not None and _types(scan)[left.at] in _EXACT_TYPES:
                keys = _Keys(_distinct(scan, left.at), get(join.settings, plan.JOIN_NULL_EQUALITY))
                if self._push_into_stage(join.inputs[1], right, keys, small_side_stages):
                    return

    def _with_ancestors(self, number: int) -> set[int]:
        """Return `number` and the numbers of all stages on which that stage depends."""
        lineage: set[int] = set()
        frontier = {number}
        while frontier:
            lineage |= frontier
            frontier = {need for each in frontier for need in self.stages[each].needs} - lineage
        return lineage

    def _push_into_stage(
        self, node: Node, column: _Column, keys: _Keys, small_side_stages: set[int]
    ) -> bool:
        """Trace `column` of `node` back to the earliest stage that allows a filter. Add the filter
        there.

        `small_side_stages` has the stages that produce the small side, which must not wait for it.
        Return whether some stage upstream of `node` now filters the rows.
        """
        # `origin` is (the index of the input that supplies the column, the column within it).
        while origin := _origin(node, column):
            node = node.inputs[origin[0]]
            # A scan of a stage's output calls its columns "0", "1" and so on. When we reach such a
            # scan, we therefore keep the previous `column`, which has the real name.
            column = origin[1] if node.stage is None else column
        # The column can't be followed further in this plan. Unless we have reached the scan of an
        # earlier stage's output, there is no stage to enter.
        if node.stage is None or node.stage in small_side_stages or self._readers[node.stage] > 1:
            return False
        stage = self.stages[node.stage]
        # `stages.Cutter` may have ended the stage with a semi join of its own, which already drops
        # unmatched rows before the shuffle. Unlike DataFusion's joins, it has no `text`
        # (description). `stage.body` is the stage's plan without that final shuffle.
        is_filtered = (
            stage.body.kind == Kind.HASH_JOIN
            and not stage.body.text
            and not stage.body.is_runtime_filter
        )
        # Try the stages further upstream first. This stage gets the filter only if none takes it.
        if not is_filtered and not self._push_into_stage(
            stage.root, column, keys, small_side_stages
        ):
            self.stages[node.stage] = replace(stage, root=_filtered(stage.root, column, keys))
        return True


def _column(expression: bytes) -> _Column | None:
    """Decode `expression` if it is a plain column reference, and otherwise return None."""
    message = get(expression, plan.COLUMN, None)
    return (
        None
        if message is None
        else _Column(get(message, plan.COLUMN_INDEX), get(message, plan.COLUMN_NAME, b"").decode())
    )


def _origin(node: Node, column: _Column) -> tuple[int, _Column] | None:
    """Return the index of the input that `column` comes from, and the column within that input.

    Return None if a filter on the column can't or shouldn't move below `node`.
    """
    # These words mark a row limit in DataFusion's description of an operator. Filtering below a
    # limit would change which rows it keeps.
    if "fetch=" in node.text or "lim=" in node.text:
        return None
    if node.kind in (Kind.COALESCE, Kind.REPARTITION):
        return 0, column
    if node.kind == Kind.PROJECTION or (node.kind == Kind.AGGREGATE and _has_plain_groups(node)):
        values = every(
            node.settings,
            plan.PROJECTION_VALUES if node.kind == Kind.PROJECTION else plan.AGGREGATE_KEYS,
        )
        # An aggregate yields its keys first. Later columns are results such as sums.
        input_column = _column(values[column.at]) if column.at < len(values) else None
        return input_column and (0, input_column)
    if node.kind not in (Kind.FILTER, Kind.HASH_JOIN):
        return None
    # The operator may output only some of its columns. Find the index before that selection.
    if kept := packed(node.settings, plan.KEPT_COLUMNS):
        column = column._replace(at=kept[column.at])
    # Don't move the runtime filter between a condition and its file scan. The condition is cheaper
    # than our semi join, so it should see the rows first.
    if node.kind == Kind.FILTER:
        return None if node.inputs[0].kind == Kind.PARQUET_SCAN else (0, column)
    # A semi join yields the columns of one input: 0 for LEFT_SEMI, and 1 for RIGHT_SEMI.
    if node.join_type in (plan.LEFT_SEMI, plan.RIGHT_SEMI):
        return int(node.join_type == plan.RIGHT_SEMI), column
    if node.join_type != plan.INNER or (left := _stage_scan(node.inputs[0])) is None:
        return None
    # An inner join yields the columns of its left input, and then those of its right.
    width = len(_types(left))
    return (0, column) if column.at < width else (1, column._replace(at=column.at - width))


def _has_plain_groups(aggregate: Node) -> bool:
    """Return whether `aggregate` is a plain GROUP BY.

    With ROLLUP, CUBE and GROUPING SETS, a row also contributes to totals that ignore the key.
    Filtering rows by key before such an aggregate would change those totals.
    """
    # Each grouping set has a flag for each key, which is 1 if the set leaves the key out. A plain
    # GROUP BY has a single set that leaves out nothing.
    return packed(aggregate.settings, plan.AGGREGATE_SETS) == [0] * len(
        every(aggregate.settings, plan.AGGREGATE_KEYS)
    )


def _filtered(node: Node, column: _Column, keys: _Keys) -> Node:
    """Return the stage's plan `node` with the filter inserted as far down as possible."""
    if _stage_scan(node) is None and (origin := _origin(node, column)):
        inputs = (
            _filtered(child, origin[1], keys) if index == origin[0] else child
            for index, child in enumerate(node.inputs)
        )
        return replace(node, inputs=tuple(inputs))
    # The column can be followed no further, so join here on `keys.key = column`.
    pair = field(1, plan.column(0, "key")) + field(2, plan.column(*column))
    join = plan.semi_join(keys.distinct, node, [pair], keys.null_equality)
    return replace(join, is_runtime_filter=True)


def _stage_scan(node: Node) -> Node | None:
    """Return the scan below `node` if `node` only reads a stage's output, and otherwise None.

    Such a reader is a scan under a projection that restores the columns' names, perhaps with a
    COALESCE on top. `stage_read` is set on the operator directly above the scan.
    """
    node = node.inputs[0] if node.kind == Kind.COALESCE else node
    return node.inputs[0] if node.stage_read is not None else None


def _schema(scan: Node) -> bytes:
    return bytes(get(get(scan.settings, plan.SCAN_CONFIG), plan.CONFIG_SCHEMA, b""))


def _types(scan: Node) -> list[int]:
    """Return the `ArrowType` number of each column of `scan`."""
    return [
        # The type is a protobuf `oneof`, so the number of its only field identifies it.
        next(fields(get(each, plan.FIELD_TYPE)))[0]
        for each in every(_schema(scan), plan.SCHEMA_FIELDS)
    ]


def _distinct(scan: Node, at: int) -> Node:
    """Return a plan for the distinct values in column `at` of `scan`.

    Duplicates would slow the filter down, because a semi join visits every match.
    """
    # Encode `SELECT column AS key … GROUP BY column`, computed in one step on one partition.
    settings = field(plan.AGGREGATE_KEYS, plan.column(at, str(at)))
    settings += field(plan.AGGREGATE_NAMES, "key")
    settings += field(plan.AGGREGATE_MODE, plan.SINGLE) + field(plan.AGGREGATE_SETS, b"\0")
    return Node(
        Kind.AGGREGATE,
        settings + field(plan.AGGREGATE_SCHEMA, _schema(scan)),
        (Node(Kind.COALESCE, inputs=(scan,)),),
    )
