"""A physical plan as a tree that can be cut, and its way from and to DataFusion's protobuf. No I/O.

The numbers are those of `datafusion.proto`. An operator that isn't listed here makes the query run
in one task. List one only if it computes partition i from partition i of its inputs, or say
otherwise in `Node.collects` and `Node.is_separable`.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from grid.data.sql.protobuf import every, field, fields, get, without


class Unsplittable(Exception):
    """The query has to run in one task. The message says why."""


class Kind(enum.IntEnum):
    """An operator, by its field in `PhysicalPlanNode`."""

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
    **dict.fromkeys(Kind, (1,)),
    **dict.fromkeys((*SCANS, Kind.EMPTY, Kind.ONE_ROW, Kind.SERIES, Kind.VALUES), ()),
    **dict.fromkeys(JOINS, (1, 2)),
    Kind.AGGREGATE: (4,),
}
"""The fields that hold an operator's inputs."""

INNER, LEFT, RIGHT, FULL, LEFT_SEMI, LEFT_ANTI, RIGHT_SEMI, RIGHT_ANTI, LEFT_MARK, RIGHT_MARK = (
    range(10)
)
"""The values of the enum `JoinType`."""
SINGLE = 3
"""The mode of an aggregate that computes its groups in one step, without partial results."""

# The other constants are field numbers. The start of each name tells which message has the field.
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
    """A file that a scan reads, or a range of it."""

    source: Any
    """In a stage, the file's number in the query; in a task, the file or its bytes."""
    size: int
    """Of the whole file, in bytes."""
    settings: bytes = b""

    @property
    def span(self) -> tuple[int, int]:
        """The bytes in which the row groups begin that are to be read."""
        span = get(self.settings, FILE_RANGE, None)
        return (0, self.size) if span is None else (get(span, 1), get(span, 2))


@dataclass(frozen=True)
class Node:
    """An operator with its inputs."""

    kind: Kind
    settings: bytes = b""
    """Its message, without inputs and files."""
    inputs: tuple[Node, ...] = ()
    partitions: int = 1
    text: str = ""
    """How DataFusion showed it; "" if it was added here."""
    groups: tuple[tuple[Split, ...], ...] = ()
    """Of a scan: the files of each partition."""
    stage: int | None = None
    """Of a scan: the stage whose output it reads."""
    first: int = 0
    """The number that its first partition has in the whole plan."""
    is_runtime_filter: bool = False
    """Of a semi join: the query has the same rows without it."""

    @property
    def input_bytes(self) -> int:
        """The size of the files, or their ranges, that it and all below it read."""
        spans = (split.span for node in self.walk() for group in node.groups for split in group)
        return sum(end - start for start, end in spans)

    @property
    def kinds(self) -> set[Kind]:
        """Of this operator and all below it, except runtime filters."""
        return (
            self.inputs[1].kinds
            if self.is_runtime_filter
            else {self.kind}.union(*(node.kinds for node in self.inputs))
        )

    @property
    def join_type(self) -> int:
        """INNER, LEFT and so on."""
        return int(get(self.settings, LOOP_JOIN_TYPE if self.kind == Kind.LOOP_JOIN else JOIN_TYPE))

    @property
    def collects(self) -> bool:
        """Whether each partition reads all of the first input."""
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
        """Whether this operator's partitions may run in different processes."""
        if self.partitions == 1 or self.kind in (*SCANS, Kind.UNION):
            return True
        # NOT IN: one null anywhere decides
        if self.kind == Kind.HASH_JOIN and get(self.settings, JOIN_IS_NULL_AWARE):
            return False
        # rows of the collected side would be emitted once by each task
        if self.kind in JOINS and self.collects:
            return self.join_type in (INNER, RIGHT, RIGHT_SEMI, RIGHT_ANTI, RIGHT_MARK)
        return not self.collects and {node.partitions for node in self.inputs} == {self.partitions}

    def walk(self) -> Iterator[Node]:
        """Yield this operator and all below it."""
        yield self
        for node in self.inputs:
            yield from node.walk()

    def with_files(self, groups: Callable[[Node], tuple[tuple[Split, ...], ...]]) -> Node:
        """Return the plan for tasks: each scan reads what `groups` returns for it."""
        inputs = tuple(node.with_files(groups) for node in self.inputs)
        return (
            replace(self, groups=groups(self))
            if self.kind in SCANS
            else replace(self, inputs=inputs, text="")
        )

    def restricted(self, lo: int, hi: int) -> Node:
        """Return the plan that computes only partitions `[lo, hi)` of this separable one."""
        if hi - lo == self.partitions:
            return self
        inputs, first = [], 0
        for index, node in enumerate(self.inputs):
            start, end = max(lo - first, 0), min(hi - first, node.partitions)
            if index == 0 and self.collects:
                inputs.append(node)
            elif start < end:
                inputs.append(node.restricted(start, end))
            if self.kind == Kind.UNION:
                first += node.partitions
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
    """Return the expression for a column of an operator's input."""
    return field(COLUMN, field(COLUMN_NAME, name) + field(COLUMN_INDEX, index))


def stage_reader(stage: int, partitions: int, schema: bytes, names: list[str]) -> Node:
    """Return a scan of a stage's output below a projection that gives these names to its columns
    "0", "1" and so on.
    """
    unknown = field(STATISTICS_COLUMNS, b"") * len(names)
    config = (
        field(CONFIG_SCHEMA, schema)
        + field(CONFIG_STATISTICS, unknown)
        + field(CONFIG_CONSTRAINTS, b"")
    )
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
    """Return the tree of an `ExecutionPlan`, given its bytes. Raises Unsplittable."""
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
    """Raise Unsplittable for what a window function loses in its bytes, though it looks the same
    afterwards.
    """
    for function in every(body, WINDOW_FUNCTIONS):
        name = get(function, FUNCTION_NAME).decode()
        if lost := re.search(r" (FILTER|IGNORE NULLS) ", name):
            raise Unsplittable(f"a window function with {lost[1]} can't be sent")
        used = [
            "ASC" if get(key, KEY_ASCENDS) else "DESC" for key in every(function, FUNCTION_ORDER)
        ]
        is_positional = get(function, FUNCTION_KIND, b"") in (b"lag", b"lead", b"nth_value")
        if is_positional and used != re.findall(r"(ASC|DESC) NULLS", name):
            raise Unsplittable("a window function that runs backwards can't be sent")


def encode(node: Node, path_of: Callable[[Split], str]) -> bytes:
    """Return the bytes of an `ExecutionPlan`."""
    numbers = _INPUTS[node.kind] * len(node.inputs)
    body = [
        field(number, encode(below, path_of))
        for number, below in zip(numbers, node.inputs, strict=False)
    ]
    for group in node.groups:  # a message that comes several times is merged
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
