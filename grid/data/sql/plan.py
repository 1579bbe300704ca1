"""Represents a DataFusion physical plan as a tree of `Node`s that we can cut up and rearrange.

A physical plan is a tree of operators such as scans, filters and joins. Each operator produces its
rows in one or more partitions, which DataFusion would compute in threads. We compute them in
separate tasks instead. The plan is cut into stages. A stage's tasks run independently, and write
their output to files for later stages. The planner decodes the plan from protobuf, and each task
encodes its part of the plan again. This module does no I/O.

For example, `SELECT k, count(*) FROM t GROUP BY k` has roughly this tree, root first:

    AGGREGATE (final) <- REPARTITION (by the hash of k) <- AGGREGATE (partial) <- PARQUET_SCAN

A `Node` decodes only an operator's inputs and files. All else stays in `settings` as protobuf
bytes, which `get(message, number)` reads and `field(number, value)` writes (`protobuf.py`).

The field numbers come from `datafusion.proto`. If a plan has an operator that `Kind` doesn't list,
the whole query runs in one task. The code assumes that a listed operator computes its partition i
only from partition i of its inputs. If you add an operator for which that is false, describe it in
`Node.collects` and `Node.is_separable`.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeAlias

from grid.data.sql.protobuf import every, field, fields, get, without


class Unsplittable(Exception):
    """The query can't be divided into stages and must run in one task. The message says why."""


class Kind(enum.IntEnum):
    """The type of an operator. Each value is the operator's field number in `PhysicalPlanNode`."""

    PARQUET_SCAN = 1
    EMPTY = 3
    PROJECTION = 4
    GLOBAL_LIMIT = 6
    LOCAL_LIMIT = 7
    AGGREGATE = 8
    HASH_JOIN = 9
    SORT = 10
    FILTER = 12
    COALESCE = 13
    REPARTITION = 14
    WINDOW = 15
    CROSS_JOIN = 16
    UNION = 19
    MERGE = 21
    LOOP_JOIN = 22
    ONE_ROW = 27
    UNNEST = 30
    COOPERATIVE = 32
    SERIES = 33
    MERGE_JOIN = 34
    VALUES = 35
    ARROW_SCAN = 38


SCANS = (Kind.PARQUET_SCAN, Kind.ARROW_SCAN)
JOINS = (Kind.HASH_JOIN, Kind.CROSS_JOIN, Kind.LOOP_JOIN, Kind.MERGE_JOIN)
_INPUTS: dict[Kind, tuple[int, ...]] = {
    # Most operators have their input in field 1. The later entries override this.
    **dict.fromkeys(Kind, (1,)),
    **dict.fromkeys((*SCANS, Kind.EMPTY, Kind.ONE_ROW, Kind.SERIES, Kind.VALUES), ()),
    **dict.fromkeys(JOINS, (1, 2)),
    Kind.AGGREGATE: (4,),
}
"""The numbers of the fields that hold the inputs of each kind of operator."""

INNER, LEFT, RIGHT, FULL, LEFT_SEMI, LEFT_ANTI, RIGHT_SEMI, RIGHT_ANTI, LEFT_MARK, RIGHT_MARK = (
    range(10)
)
"""The values of the enum `JoinType`."""
SINGLE = 3
"""The mode of an aggregate that computes its groups in one step, without partial results."""

# The remaining constants are field numbers. Unless a docstring explains it, a constant's name
# starts with a short name for the protobuf message that contains the field.
JOIN_KEYS, JOIN_TYPE, JOIN_IS_PARTITIONED, JOIN_NULL_EQUALITY, JOIN_IS_NULL_AWARE = 3, 4, 6, 7, 10
LOOP_JOIN_TYPE = 3
KEPT_COLUMNS = 9
"""The field of a filter or hash join that lists the columns in its output."""
AGGREGATE_KEYS, AGGREGATE_MODE, AGGREGATE_NAMES = 1, 3, 5
AGGREGATE_SCHEMA, AGGREGATE_SETS = 7, 9
SCHEMA_FIELDS = 1
FIELD_TYPE = 2
WINDOW_FUNCTIONS = 2
FUNCTION_ORDER, FUNCTION_NAME, FUNCTION_KIND = 6, 8, 10
KEY_ASCENDS = 2
PARTITIONING, HASH = 5, 2
"""The field of a repartition that holds its partitioning, and the hash variant within that."""
HASH_KEYS, HASH_COUNT = 1, 2
SCAN_CONFIG = 1
CONFIG_GROUPS, CONFIG_SCHEMA, CONFIG_STATISTICS, CONFIG_CONSTRAINTS = 1, 2, 6, 11
GROUP_FILES = 1
VALUES_SCHEMA = 2
STATISTICS_COLUMNS = 3
PROJECTION_VALUES, PROJECTION_NAMES = 2, 3
COLUMN = 1
"""The field of an expression that is set if the expression is a plain column."""
COLUMN_NAME, COLUMN_INDEX = 1, 2
FILE_PATH, FILE_SIZE, FILE_TIME, FILE_RANGE = 1, 2, 3, 5


class Split(NamedTuple):
    """A file, or a byte range of a file, that a scan reads."""

    source: Any
    """The identity of the file. The type of this value changes on the way to the task.

    The planner stores the file's index among the query's files. The script replaces the index with
    a `grid.File` or the file's bytes. Finally, the task replaces either with a local path.
    """
    size: int
    """The size of the whole file in bytes."""
    settings: bytes = b""
    """The other fields of DataFusion's message for this file, including the byte range."""

    @property
    def span(self) -> tuple[int, int]:
        """The byte range to read. A Parquet row group is read if it starts within this range."""
        span = get(self.settings, FILE_RANGE, None)
        # Fields 1 and 2 of the range are its start and its end.
        return (0, self.size) if span is None else (get(span, 1), get(span, 2))


FileGroups: TypeAlias = tuple[tuple[Split, ...], ...]
"""The splits that each partition of a scan reads."""


@dataclass(frozen=True)
class Node:
    """An operator of a physical plan, together with the operators that produce its input."""

    kind: Kind
    settings: bytes = b""
    """The operator's protobuf message, without its inputs and files."""
    inputs: tuple[Node, ...] = ()
    partitions: int = 1
    """The number of partitions in the operator's output."""
    text: str = ""
    """DataFusion's one-line description of the operator. It is empty for operators that we
    added.
    """
    groups: FileGroups = ()
    """The files that each partition reads, if this is a scan."""
    stage: int | None = None
    """The number of the stage whose output this scan reads, or None if it reads no stage's
    output.
    """
    first: int = 0
    """The index of this node's first partition in the original plan, before `restricted` selected a
    range of partitions.
    """
    is_runtime_filter: bool = False
    """True for a semi join that only drops rows which a later join would drop anyway. Removing such
    a semi join doesn't change the result (see `runtime_filters.py`).
    """

    @property
    def splits(self) -> list[Split]:
        """The files and byte ranges that this subtree reads."""
        return [split for node in self.walk() for group in node.groups for split in group]

    @property
    def stage_read(self) -> int | None:
        """The number of the stage whose output this operator takes from a scan right below it."""
        return self.inputs[0].stage if self.inputs else None

    @property
    def input_bytes(self) -> int:
        """The total size of the files and byte ranges that this subtree reads."""
        spans = (split.span for split in self.splits)
        return sum(end - start for start, end in spans)

    @property
    def kinds(self) -> set[Kind]:
        """The kinds of all operators in this subtree, ignoring runtime filters."""
        # The first input of a runtime filter supplies the keys, and the second the filtered rows.
        if self.is_runtime_filter:
            return self.inputs[1].kinds
        return {self.kind}.union(*(node.kinds for node in self.inputs))

    @property
    def join_type(self) -> int:
        """The type of this join, such as `INNER` or `LEFT`."""
        return int(get(self.settings, LOOP_JOIN_TYPE if self.kind == Kind.LOOP_JOIN else JOIN_TYPE))

    @property
    def collects(self) -> bool:
        """True if each output partition needs all partitions of the operator's first input."""
        # In mode 1, both inputs are partitioned by the join's keys. `get` gives 0 for an absent
        # field, which is the mode that collects the left input.
        if self.kind == Kind.HASH_JOIN:
            return bool(get(self.settings, JOIN_IS_PARTITIONED) != 1)
        return self.kind in (
            Kind.COALESCE,
            Kind.MERGE,
            Kind.REPARTITION,
            Kind.CROSS_JOIN,
            Kind.LOOP_JOIN,
        )

    @property
    def is_separable(self) -> bool:
        """True if this operator's partitions can be computed in different processes."""
        if self.partitions == 1 or self.kind in (*SCANS, Kind.UNION):
            return True
        # A null-aware join implements NOT IN, where a null in any partition affects all rows.
        if self.kind == Kind.HASH_JOIN and get(self.settings, JOIN_IS_NULL_AWARE):
            return False
        # If a join collects its first (left) input, every task has all left rows but only some
        # right rows. Some join types emit left rows on their own, for example those without a
        # match. Several tasks could then emit the same left row, so these join types are not
        # separable.
        if self.kind in JOINS and self.collects:
            return self.join_type in (INNER, RIGHT, RIGHT_SEMI, RIGHT_ANTI, RIGHT_MARK)
        return not self.collects and {node.partitions for node in self.inputs} == {self.partitions}

    def walk(self) -> Iterator[Node]:
        """Yield this operator and then all operators below it."""
        yield self
        for node in self.inputs:
            yield from node.walk()

    def with_files(self, groups: Callable[[Node], FileGroups]) -> Node:
        """Return a copy of the plan in which each scan reads the files `groups(scan)`.

        Only scans keep their `text`, because tasks don't need the others' descriptions.
        """
        inputs = tuple(node.with_files(groups) for node in self.inputs)
        return (
            replace(self, groups=groups(self))
            if self.kind in SCANS
            else replace(self, inputs=inputs, text="")
        )

    def restricted(self, lo: int, hi: int) -> Node:
        """Return a plan that computes only partitions `[lo, hi)`. This plan must be separable."""
        if hi - lo == self.partitions:
            return self
        inputs = []
        input_offset = 0
        for index, node in enumerate(self.inputs):
            start = max(lo - input_offset, 0)
            end = min(hi - input_offset, node.partitions)
            if index == 0 and self.collects:
                inputs.append(node)
            elif start < end:
                inputs.append(node.restricted(start, end))
            # A union's partitions are those of its inputs, one input after another.
            if self.kind == Kind.UNION:
                input_offset += node.partitions
        if self.kind == Kind.UNION and len(inputs) == 1:
            return inputs[0]
        return replace(
            self,
            inputs=tuple(inputs),
            partitions=hi - lo,
            groups=self.groups[lo:hi],
            first=self.first + lo,
        )


def column(index: int, name: str) -> bytes:
    """Encode an expression that refers to a column of an operator's input."""
    return field(COLUMN, field(COLUMN_NAME, name) + field(COLUMN_INDEX, index))


def semi_join(left: Node, right: Node, keys: list[bytes], null_equality: int) -> Node:
    """Return a plan for the rows of `right` that have a match in `left`.

    `keys` and `null_equality` are values of the fields `JOIN_KEYS` and `JOIN_NULL_EQUALITY`.
    """
    settings = b"".join(field(JOIN_KEYS, pair) for pair in keys)
    settings += field(JOIN_TYPE, RIGHT_SEMI) + field(JOIN_NULL_EQUALITY, null_equality)
    return Node(Kind.HASH_JOIN, settings, (left, right), right.partitions)


def stage_reader(stage: int, partitions: int, schema: bytes, names: list[str]) -> Node:
    """Return a plan that reads the output of an earlier stage.

    The columns in a stage's files are named "0", "1" and so on. The plan is a scan of those files,
    with a projection on top that renames the columns to `names`. The script fills in the files
    after that stage has run.
    """
    # The scan gets one empty entry of statistics for each column, which means "unknown".
    unknown_statistics = field(STATISTICS_COLUMNS, b"") * len(names)
    config = (
        field(CONFIG_SCHEMA, schema)
        + field(CONFIG_STATISTICS, unknown_statistics)
        + field(CONFIG_CONSTRAINTS, b"")
    )
    # The scan has no inputs and no text, and an empty group of files for each partition.
    scan = Node(
        Kind.ARROW_SCAN, field(SCAN_CONFIG, config), (), partitions, "", ((),) * partitions, stage
    )
    columns = (column(index, str(index)) for index in range(len(names)))
    settings = [
        *(field(PROJECTION_VALUES, each) for each in columns),
        *(field(PROJECTION_NAMES, name) for name in names),
    ]
    return Node(Kind.PROJECTION, b"".join(settings), (scan,), partitions)


def decode(data: bytes, plan: Any, source_of: Callable[[str], Any]) -> Node:
    """Convert `plan`, a DataFusion `ExecutionPlan`, to a tree. `data` is the serialized form of
    `plan`.

    `source_of` turns the path of a scanned file into its `Split.source`. Raises Unsplittable if the
    plan has an operator that we can't distribute.
    """
    # The message has exactly one field, whose number tells the kind of operator.
    ((number, body, _),) = fields(data)
    text = plan.display().strip()
    if number not in _INPUTS:
        raise Unsplittable(f"{text.partition(':')[0]} can't be split")
    kind = Kind(number)
    if kind == Kind.WINDOW:
        _check_window(body)
    if kind in SCANS:
        config = get(body, SCAN_CONFIG)
        groups = tuple(
            tuple(
                Split(
                    source_of(get(file, FILE_PATH).decode()),
                    get(file, FILE_SIZE),
                    without(file, FILE_PATH, FILE_TIME),
                )
                for file in every(group, GROUP_FILES)
            )
            for group in every(config, CONFIG_GROUPS)
        )
        settings = field(SCAN_CONFIG, without(config, CONFIG_GROUPS)) + without(body, SCAN_CONFIG)
        return Node(kind, settings, (), plan.partition_count, text, groups)
    inputs = tuple(
        decode(*pair, source_of)
        for pair in zip(every(body, *_INPUTS[kind]), plan.children(), strict=True)
    )
    return Node(kind, without(body, *_INPUTS[kind]), inputs, plan.partition_count, text)


def _check_window(body: bytes) -> None:
    """Raise Unsplittable if serializing this window operator would change its meaning.

    Serialization drops FILTER, IGNORE NULLS and the reversal of a function's direction. The planner
    normally detects such losses by comparing a plan's description before and after serialization.
    These three don't show in the description, so they need their own check.
    """
    for function in every(body, WINDOW_FUNCTIONS):
        # DataFusion names a window function by the text of its call, including the clauses.
        call_text = get(function, FUNCTION_NAME).decode()
        if lost := re.search(r" (FILTER|IGNORE NULLS) ", call_text):
            raise Unsplittable(f"a window function with {lost[1]} can't be sent to other tasks")
        directions = [
            "ASC" if get(key, KEY_ASCENDS) else "DESC" for key in every(function, FUNCTION_ORDER)
        ]
        # A function was reversed if its sort keys run in other directions than its text says.
        is_positional = get(function, FUNCTION_KIND, b"") in (b"lag", b"lead", b"nth_value")
        if is_positional and directions != re.findall(r"(ASC|DESC) NULLS", call_text):
            raise Unsplittable("a window function that runs backwards can't be sent to other tasks")


def encode(node: Node, path_of: Callable[[Split], str]) -> bytes:
    """Serialize a tree as an `ExecutionPlan`. `path_of` gives the path of each scanned file."""
    # A union has any number of inputs in one repeated field. `zip` drops the surplus numbers.
    numbers = _INPUTS[node.kind] * len(node.inputs)
    body = [
        field(number, encode(child, path_of))
        for number, child in zip(numbers, node.inputs, strict=False)
    ]
    # Protobuf merges repeated occurrences of a message field, so this extends the scan's config.
    for group in node.groups:
        files = (
            field(FILE_PATH, path_of(split)) + field(FILE_SIZE, split.size) + split.settings
            for split in group
        )
        body.append(
            field(
                SCAN_CONFIG,
                field(CONFIG_GROUPS, b"".join(field(GROUP_FILES, file) for file in files)),
            )
        )
    return field(node.kind, b"".join([node.settings, *body]))
