"""Cuts a plan into stages where rows have to move between tasks. No I/O.

Rules this file keeps:

- a stage ends at each hash repartition, and below each operator that gathers partitions;
- what several tasks read is computed once, in a stage of its own: `random()` or a LIMIT without an
  order could give each of them other rows;
- a stage whose partitions share state runs in one task.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TypeAlias

from grid.data.sql import plan
from grid.data.sql.plan import JOINS, Kind, Node
from grid.data.sql.protobuf import every, field, get

TASK_BYTES_MIN = 256 << 10
"""Less input is computed faster than another task starts."""
MERGED_MAX = 16
"""Sorted partitions that one task merges: it holds a few batches of each."""
_VOLATILE = re.compile(r"\b(rand|random|uuid)\(")

Reader: TypeAlias = Callable[[Node, int], Node]
"""Given a stage's plan and number, returns a projection of a scan that reads its output."""


@dataclass(frozen=True)
class Stage:
    """A piece of a plan whose tasks need nothing from each other."""

    root: Node
    shuffles: bool = False
    """The root is a hash repartition: each task writes a share of every partition."""
    is_scalar: bool = False
    """It only checks that a subquery has at most one row."""

    @property
    def body(self) -> Node:
        """The part whose partitions are dealt to tasks."""
        return self.root.inputs[0] if self.shuffles else self.root

    @property
    def needs(self) -> list[int]:
        """The stages whose output it reads."""
        return [node.stage for node in self.root.walk() if node.stage is not None]

    @property
    def tasks_max(self) -> int:
        """How many tasks can share it."""
        return self.body.partitions if all(node.is_separable for node in self.body.walk()) else 1

    @property
    def name(self) -> str:
        """What it does, in a word."""
        kinds = self.root.kinds
        words = {
            **dict.fromkeys(JOINS, "join"),
            Kind.PARQUET_SCAN: "scan",
            Kind.WINDOW: "window",
            Kind.AGGREGATE: "group",
        }
        return next(
            (word for kind, word in words.items() if kind in kinds),
            "sort" if Kind.SORT in kinds else "merge",
        )

    def tasks(self, coalesce: bool) -> list[Node]:
        """Return the plan of each task. coalesce: partitions with little input share a task."""
        body, count = self.body, self.tasks_max
        if coalesce and not body.kinds & {*JOINS}:  # a join can make much of little
            count = min(count, 1 + body.input_bytes // TASK_BYTES_MIN)
        shares = _shares(body, count)
        return (
            [replace(self.root, inputs=(share,)) for share in shares] if self.shuffles else shares
        )


def _shares(node: Node, count: int) -> list[Node]:
    return [
        node.restricted(node.partitions * at // count, node.partitions * (at + 1) // count)
        for at in range(count)
    ]


class Cutter:
    """Collects stages, each after those that it reads."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self.stages: list[Stage] = []

    def add(self, root: Node, is_scalar: bool = False) -> None:
        """Add the stages of a plan; the last one gives its rows."""
        self.stages.append(Stage(self._cut(root), is_scalar=is_scalar))

    def _cut(self, node: Node) -> Node:
        node = replace(node, inputs=tuple(map(self._cut, node.inputs)))
        if node.kind == Kind.REPARTITION:
            is_hashed = get(get(node.settings, plan.PARTITIONING), plan.HASH)
            # a shuffle doesn't, and operators above may rely on it
            keeps_order = "_order=true" in node.text
            return self._end(node, shuffles=True) if is_hashed and not keeps_order else node
        if not node.collects or node.inputs[-1].partitions == 1:
            return node
        node = replace(node, inputs=(self._stored(node.inputs[0]), *node.inputs[1:]))
        while node.kind == Kind.MERGE and (runs := node.inputs[0]).partitions > MERGED_MAX:
            shares = _shares(runs, math.ceil(runs.partitions / MERGED_MAX))
            merges = tuple(replace(node, inputs=(share,)) for share in shares)
            node = replace(node, inputs=(self._end(Node(Kind.UNION, b"", merges, len(merges))),))
        if (
            node.kind == Kind.HASH_JOIN
            and not node.is_separable
            and not get(node.settings, plan.JOIN_IS_NULL_AWARE)
        ):
            return self._partitioned(node)
        return node

    def _partitioned(self, join: Node) -> Node:
        """Turn a broadcast join that emits rows of its small side into one of two shuffled sides.

        Such a join promises neither an order nor a partitioning, so nothing above it notices.
        """
        left, right = join.inputs
        keys = every(join.settings, plan.JOIN_KEYS)
        if join.join_type != plan.FULL:  # rows of the large side that match nothing need not move
            semi = b"".join(field(plan.JOIN_KEYS, pair) for pair in keys)
            semi += field(plan.JOIN_TYPE, plan.RIGHT_SEMI)
            semi += field(plan.JOIN_NULL_EQUALITY, get(join.settings, plan.JOIN_NULL_EQUALITY))
            right = Node(Kind.HASH_JOIN, semi, (left, right), right.partitions)
        inputs = []
        for side, node in enumerate((left, right), 1):
            by = b"".join(field(plan.HASH_KEYS, get(pair, side)) for pair in keys)
            by += field(plan.HASH_COUNT, join.partitions)
            shuffle = Node(
                Kind.REPARTITION,
                field(plan.PARTITIONING, field(plan.HASH, by)),
                (node,),
                join.partitions,
            )
            inputs.append(self._end(shuffle, shuffles=True))
        text = join.text.replace("mode=CollectLeft", "mode=Partitioned", 1)
        return replace(
            join,
            settings=join.settings + field(plan.JOIN_IS_PARTITIONED, 1),
            inputs=tuple(inputs),
            text=text,
        )

    def _stored(self, node: Node) -> Node:
        below = node.inputs[0] if node.kind == Kind.COALESCE and not node.settings else node
        return node if below.inputs and below.inputs[0].stage is not None else self._end(node)

    def _end(self, root: Node, shuffles: bool = False) -> Node:
        stage = Stage(root, shuffles)
        if (
            shuffles
            and stage in self.stages
            and not any(_VOLATILE.search(node.text) for node in root.walk())
        ):
            return self._reader(root, self.stages.index(stage))  # a WITH query that is used twice
        self.stages.append(stage)
        return self._reader(root, len(self.stages) - 1)
