"""Cuts a query's physical plan into stages. The planning task calls this module, which does no I/O.

DataFusion's operators exchange rows through memory, but tasks on different machines can't. The plan
is therefore cut wherever rows move between partitions. The part below a cut becomes a stage, whose
tasks write their rows to files. The part above the cut gets a scan of those files instead.

For example, a `GROUP BY` has two stages. The first scans the table, aggregates partially and
shuffles. To shuffle means to distribute rows by the hash of their key. Each task of the second
stage finishes the groups of some hash partitions.

The cuts follow these rules:

- A stage ends at each hash repartition, and below each operator that gathers all partitions of an
  input.
- Rows that several tasks read are computed once, in a stage of their own. Otherwise `random()`, or
  a LIMIT without an order, could give each task different rows.
- A stage runs in one task if its partitions can't be computed in separate processes (see
  `Node.is_separable`).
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
"""The amount of input that justifies another task. Processing a smaller amount takes less time than
starting a task.
"""
MERGED_MAX = 16
"""The maximum number of sorted partitions that one task merges. There is a limit because the task
keeps a few batches of each partition in memory.
"""
_VOLATILE = re.compile(r"\b(rand|random|uuid)\(")
"""Matches calls that give a different value each time."""

Reader: TypeAlias = Callable[[Node, int], Node]
"""A function that takes a stage's plan and number, and returns a plan that reads its output."""


@dataclass(frozen=True)
class Stage:
    """A part of a query's plan whose tasks can run independently of each other."""

    root: Node
    shuffles: bool = False
    """True if the root is a hash repartition, so that each task writes rows for every partition."""
    is_scalar: bool = False
    """True if the stage exists only to check that a scalar subquery returns at most one row."""

    @property
    def body(self) -> Node:
        """The part of the plan whose partitions are divided among the tasks."""
        return self.root.inputs[0] if self.shuffles else self.root

    @property
    def needs(self) -> list[int]:
        """The numbers of the stages whose output this stage reads."""
        return [node.stage for node in self.root.walk() if node.stage is not None]

    @property
    def tasks_max(self) -> int:
        """The largest number of tasks among which this stage can be divided."""
        return self.body.partitions if all(node.is_separable for node in self.body.walk()) else 1

    @property
    def name(self) -> str:
        """A one-word summary of the stage's work, for progress displays."""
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
        """Return the plan of each task. With `coalesce`, partitions with little input share a
        task.
        """
        body = self.body
        count = self.tasks_max
        # A join can produce many rows from a small input, so the number of tasks is not reduced for
        # a stage with a join.
        if coalesce and not body.kinds & {*JOINS}:
            count = min(count, 1 + body.input_bytes // TASK_BYTES_MIN)
        shares = _shares(body, count)
        return (
            [replace(self.root, inputs=(share,)) for share in shares] if self.shuffles else shares
        )


def _shares(node: Node, count: int) -> list[Node]:
    """Divide the partitions of `node` evenly among `count` plans."""
    return [
        node.restricted(node.partitions * index // count, node.partitions * (index + 1) // count)
        for index in range(count)
    ]


class Cutter:
    """Cuts plans and collects their `stages`. Each stage comes after the stages that it reads."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self.stages: list[Stage] = []

    def add(self, root: Node, is_scalar: bool = False) -> None:
        """Append the stages of the plan `root`. The last of them produces the plan's result."""
        self.stages.append(Stage(self._cut(root), is_scalar=is_scalar))

    def _cut(self, node: Node) -> Node:
        """Move the lower parts of `node` into stages, and return the plan that remains.

        The inputs are cut first. `node` itself then causes a cut in two cases:

        - A hash repartition becomes the root of a stage.
        - An operator *collects* if each of its partitions needs all partitions of its first input,
          like a merge of sorted partitions or a broadcast join. That input becomes a stage.
        """
        node = replace(node, inputs=tuple(map(self._cut, node.inputs)))
        if node.kind == Kind.REPARTITION:
            # A node's `settings` are its Protocol Buffers message, from which `get` reads a field.
            # Its `text` is DataFusion's one-line description of it.
            is_hashed = get(get(node.settings, plan.PARTITIONING), plan.HASH)
            # A shuffle doesn't preserve the order of rows, and operators above may rely on that
            # order. A repartition that must keep the order therefore does not end a stage.
            keeps_order = "_order=true" in node.text
            return self._add_stage(node, shuffles=True) if is_hashed and not keeps_order else node
        # The last input is a join's large side, or another operator's only input. If it has one
        # partition, the operator stays in one stage with its inputs.
        if not node.collects or node.inputs[-1].partitions == 1:
            return node
        node = replace(node, inputs=(self._materialized(node.inputs[0]), *node.inputs[1:]))
        # Merge many sorted partitions in several levels, with at most `MERGED_MAX` for each task.
        # For example, 64 partitions get a stage of 4 merges, and `node` merges their 4 results.
        while node.kind == Kind.MERGE and (runs := node.inputs[0]).partitions > MERGED_MAX:
            shares = _shares(runs, math.ceil(runs.partitions / MERGED_MAX))
            merges = tuple(replace(node, inputs=(share,)) for share in shares)
            node = replace(
                node, inputs=(self._add_stage(Node(Kind.UNION, b"", merges, len(merges))),)
            )
        if (
            node.kind == Kind.HASH_JOIN
            and not node.is_separable
            # A null-aware join (NOT IN) can't be partitioned, because one null affects all rows.
            and not get(node.settings, plan.JOIN_IS_NULL_AWARE)
        ):
            return self._to_partitioned_join(node)
        return node

    def _to_partitioned_join(self, join: Node) -> Node:
        """Replace a broadcast join with a join whose two sides are both shuffled by key.

        A broadcast join gives every task the whole small side. Some joins, such as a LEFT join,
        also emit the unmatched rows of that side. These joins can't use a broadcast, because every
        task would emit those rows. Such joins guarantee neither an order nor a partitioning of
        their output, so the replacement doesn't affect the operators above.
        """
        left, right = join.inputs
        keys = every(join.settings, plan.JOIN_KEYS)
        # Of these joins, only a FULL join emits the unmatched rows of the large side. For the
        # others, drop those rows before the shuffle.
        if join.join_type != plan.FULL:
            right = plan.semi_join(left, right, keys, get(join.settings, plan.JOIN_NULL_EQUALITY))
        inputs = []
        # In each pair of keys, field 1 of the message is the left key and field 2 the right one.
        for side, node in enumerate((left, right), 1):
            hash_settings = b"".join(field(plan.HASH_KEYS, get(pair, side)) for pair in keys)
            hash_settings += field(plan.HASH_COUNT, join.partitions)
            shuffle = Node(
                Kind.REPARTITION,
                field(plan.PARTITIONING, field(plan.HASH, hash_settings)),
                (node,),
                join.partitions,
            )
            inputs.append(self._add_stage(shuffle, shuffles=True))
        text = join.text.replace("mode=CollectLeft", "mode=Partitioned", 1)
        return replace(
            join,
            settings=join.settings + field(plan.JOIN_IS_PARTITIONED, 1),
            inputs=tuple(inputs),
            text=text,
        )

    def _materialized(self, node: Node) -> Node:
        """Return a plan that reads the rows of `node` from a stage, adding that stage if needed."""
        # `stage_read` is set on an operator whose input is the scan of a stage's output. Another
        # stage would merely copy those rows. That also holds under a COALESCE without settings,
        # which only combines all partitions into one.
        below = node.inputs[0] if node.kind == Kind.COALESCE and not node.settings else node
        return node if below.stage_read is not None else self._add_stage(node)

    def _add_stage(self, root: Node, shuffles: bool = False) -> Node:
        """Make `root` a stage, and return a plan that reads the stage's output."""
        stage = Stage(root, shuffles)
        if (
            shuffles
            and stage in self.stages
            and not any(_VOLATILE.search(node.text) for node in root.walk())
        ):
            # Reuse an identical shuffle, which occurs when a WITH query is used twice.
            return self._reader(root, self.stages.index(stage))
        self.stages.append(stage)
        return self._reader(root, len(self.stages) - 1)
