"""A simulated version of `grid.api.stages.dependents`, which makes calls that depend on others.

It sends the same messages as the real API. A call whose dependencies are unfinished is reserved,
and its arguments follow later. As in the real API, timing decides how those calls are grouped into
segments, so the grouping differs in a replay.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any

import trio

from grid.ipc import segment_format, wire
from grid.protocol.traits import Trait
from simulations.doubles.session import Session, SimStage, TaskFailedError, segment
from simulations.programs import Function, Node

DELAY_S_MAX = 0.02
"""The longest time between the completion of a call and the sending of its dependent calls."""


class _Stage(SimStage):
    """The calls of one function. `nodes` has the position in the graph of each."""

    def __init__(self, graph: _Graph, function: Function) -> None:
        number = graph.session.open(function.dump(), function.name, ordered=False).number
        super().__init__(graph.session, number, ordered=False)
        graph.session.stages[number] = self
        self.nodes: list[int] = []
        self._graph = graph

    def _settle(self, index: int, value: Any) -> None:
        super()._settle(index, value)
        self._graph.arrived(
            self.nodes[index], None if isinstance(value, TaskFailedError) else value
        )

    def send(self, first: int, arguments: list[int]) -> None:
        """Send the arguments of the calls from `first` on."""
        data, count = segment(arguments, segment_format.CALL)
        self.session.child.say(wire.Page(self.number, first, (count,), (len(data),)), data)


class _Graph:
    def __init__(self, session: Session, nodes: Sequence[Node]) -> None:
        self.session = session
        self.values: dict[int, int | None] = {}
        """The outcome of each ended call, in the order of arrival."""
        self.news = trio.Event()
        self._nodes = nodes
        self._reserved: dict[int, tuple[_Stage, int]] = {}

    def arrived(self, node: int, value: int | None) -> None:
        self.values[node] = value
        self.news.set()
        self.news = trio.Event()

    async def submit(self) -> None:
        """Submit all calls, and close their stages while many are still reserved."""
        child = self.session.child
        stages: dict[Function, _Stage] = {}
        for number, node in enumerate(self._nodes):
            stage = stages[node.function] = stages.get(node.function) or _Stage(self, node.function)
            index, stage.sent = stage.sent, stage.sent + 1
            stage.nodes.append(number)
            if node.after:
                self._reserved[number] = stage, index
                child.say(wire.Page(stage.number, stage.sent, (), ()))
            else:
                stage.send(index, [node.base])
            await child.work(child.rng.random() * DELAY_S_MAX / 4)
        for stage in stages.values():
            stage.close()

    async def release(self) -> None:
        """Send or cancel each reserved call once its dependencies have ended."""
        child = self.session.child
        while len(self.values) < len(self._nodes):
            await child.work(child.rng.random() * DELAY_S_MAX)
            news, runs = self.news, self._decide()
            for stage, first, arguments in runs:
                stage.send(first, arguments)
            if not runs and len(self.values) < len(self._nodes):
                # A call that is submitted later may find its dependencies done already.
                with trio.move_on_after(1.0):
                    await news.wait()

    def _decide(self) -> list[tuple[_Stage, int, list[int]]]:
        """Cancel the calls whose dependencies have failed, and return the runs of ready calls."""
        runs: list[tuple[_Stage, int, list[int]]] = []
        for number, (stage, index) in list(self._reserved.items()):
            node = self._nodes[number]
            if any(each not in self.values for each in node.after):
                continue
            del self._reserved[number]
            argument = node.argument([self.values[each] for each in node.after])
            if argument is None:
                self.session.child.say(wire.Cancel(stage.number, index, index + 1))
            elif runs and runs[-1][0] is stage and runs[-1][1] + len(runs[-1][2]) == index:
                runs[-1][2].append(argument)
            else:
                runs.append((stage, index, [argument]))
        return runs


async def graph(
    session: Session, nursery: trio.Nursery, nodes: Sequence[Node]
) -> AsyncIterator[tuple[int, int | None]]:
    """Implement `Script.graph`."""
    await session.ask(lambda number: wire.Need(number, Trait.FUTURES))
    calls = _Graph(session, nodes)
    nursery.start_soon(calls.submit)
    nursery.start_soon(calls.release)
    for at in range(len(nodes)):
        while at == len(calls.values):
            await calls.news.wait()
        await session.child.gate()
        yield list(calls.values.items())[at]
