"""Draws a program from a seed.

A program with the seed 7 has these modules:

- `p7_data` has the nodes and some tables, and `p7_more` may have further tables of those nodes.
- Each `p7_viewN` holds tables of those two in the ways of `VIEWS`. The script imports it at some
  point, or only tasks do.

The script imports modules, changes tables, and makes two to four calls that read them.
"""

from __future__ import annotations

import itertools
import random
import re
from dataclasses import dataclass

from tests.e2e.scripts.oracle import tables
from tests.e2e.scripts.oracle.programs import GRID, IMPORT_GRID, Column, Program, Step, fill
from tests.e2e.scripts.oracle.tables import Kind

# Sizes at which an implementation has changed its method. They are not imported from the product,
# because programs on both sides of them must stay right when a limit goes away.
PARTS = 64
SEARCHED_ITEMS = 1_000
QUICK_BYTES = 16 << 10
LARGE_BYTES = 4 << 20, 8 << 20, 16 << 20
"""The limits for a value that is checked at each map, and for what all imports may read."""
UNCHANGED_CALLS = 20
"""After this many calls, a large value that has stayed the same may no longer be checked."""
LARGE_SHARE = 0.015
"""The share of programs with megabytes of data, each of which costs as much as twenty others."""
READ_ONLY_EVERY = 5
"""Each fifth script changes its tables only through `tables.LOOK_UPS`, and has more nodes. A grid
that sent nothing would get such a script right, so it shows the harm that sending can do.
"""

COPIES = "identity of an argument", "identity of a result"
"""These kinds of call test whether an argument or a result `is` a module's object. Those are
copies, as in any process pool, so they are left out unless the command is given `--with-copies`.
"""

VIEWS = {
    "attribute": "def <f>(i):\n    return <read>(<T>, i)",
    "from import": "<borrow>\n\ndef <f>(i):\n    return <read>(<V>, i)",
    "default": "def <f>(i, table=<T>):\n    return <read>(table, i)",
    "closure": "def make_<f>(table):\n    def <f>(i):\n        return <read>(table, i)\n"
    "    return <f>\n\n<f> = make_<f>(<T>)",
    "inside an object": "<V> = types.SimpleNamespace(tables=[<T>])\n\n"
    "def <f>(i):\n    return <read>(<V>.tables[0], i)",
    "derived constant": "<V> = {i: <read>(<T>, i) for i in <probes>}\n\n"
    "def <f>(i):\n    return <V>[i]",
    "derived number": "<V> = sum(repr([<read>(<T>, i) for i in <probes>]).encode())\n\n"
    "def <f>(i):\n    return <V> + i",
}
"""The ways in which a module defines a function `<f>` that reads another module's table."""


@dataclass(frozen=True)
class Table:
    """A table of one program."""

    kind: Kind
    module: str
    path: str
    """The expression for the table within its module, such as `TOLL` or `Holder1.TOLL`."""

    @property
    def name(self) -> str:
        return self.kind.variable.lower()

    @property
    def reader(self) -> str:
        """The function that takes the table and a node's number."""
        return f"{self.module}.read_{self.name}"

    def column(self, *more: str) -> Column:
        """Return the column that is read from the table, possibly through `more` variables."""
        shared = ["NODES"] if self.kind.has_nodes else []
        names = [*re.findall(r"[A-Za-z]\w*", self.path), *shared, *self.kind.other_variables, *more]
        return Column(self.kind.name, frozenset(names))


@dataclass(frozen=True)
class Reader:
    """An expression of `i` for a task's body."""

    expression: str
    column: Column
    needs: str = ""
    """A statement that the task must run first."""


class Generator:
    """Draws one program."""

    kinds: tuple[Kind, ...] = (*tables.KINDS, tables.MODULE_GETATTR)

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.random = random.Random(seed)
        self.numbers = itertools.count(101)
        self.data = f"p{seed}_data"
        self.modules: dict[str, list[str]] = {}
        self.steps: list[Step] = []
        self.tables: list[Table] = []
        """The tables in the modules that the script has imported so far."""
        self.readers: list[tuple[Table, Reader]] = []
        self.changed: list[Table] = []

        self.is_read_only = seed % READ_ONLY_EVERY == 0
        self.is_large = self.chance(3 * LARGE_SHARE if self.is_read_only else LARGE_SHARE)
        self.count = self.draw_count()
        last = self.count - 1
        self.probes = sorted({0, self.random.randrange(self.count), last})
        """The numbers of the nodes that the script changes and that tasks look at."""
        self.node_class = self.random.choice(["identity"] * 3 + ["value"] * 2 + ["slots"])
        self.links = self.random.choice(["none"] * 3 + ["pairs", "ring", "tree", "tree"])
        if self.is_read_only and self.chance(0.5 if self.is_large else 0.1):
            self.node_class, self.links = "value", "tree"

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def draw_count(self) -> int:
        around_parts = self.random.randint(PARTS - 4, PARTS + 6)
        around_searched = self.random.randint(SEARCHED_ITEMS - 5, SEARCHED_ITEMS + 100)
        counts = [self.random.randint(3, 12), PARTS // 2, around_parts, 300, around_searched]
        weights = [15, 10, 35, 32, 8] if self.is_read_only else [55, 10, 22, 9, 4]
        return self.random.choices(counts, weights)[0]

    def draw_text_bytes(self) -> int:
        """Return the size of each node's text, which puts `NODES` near one of the limits."""
        factor = self.random.choice([0.7, 0.95, 1.05, 1.3])
        if self.is_large:
            return int(self.random.choices(LARGE_BYTES, [3, 1, 1])[0] * factor / self.count)
        return int(QUICK_BYTES * factor / self.count) if self.chance(0.25) else 1

    def fill(self, template: str, table: Table, is_inside: bool = False) -> str:
        """Fill in a template of `tables.py`, for use inside or outside the table's module."""
        prefix = "" if is_inside else f"{table.module}."
        return fill(
            template,
            T=prefix + table.path,
            m=prefix,
            module=table.module,
            i=self.random.choice(self.probes),
            v=next(self.numbers),
        )

    # ---- modules ----

    def data_module(self) -> list[Table]:
        nodes = Table(tables.NODES, self.data, "NODES")
        values = "[Node(i) for i in range(COUNT)]", "{i: Node(i) for i in range(COUNT)}"
        blocks = [
            fill(tables.HEADER),
            fill(tables.NODE_CLASSES[self.node_class], text_bytes=self.draw_text_bytes()),
            f"COUNT = {self.count}\nNODES = {self.random.choice(values)}",
            "def node(i):\n    return NODES[i % COUNT]",
            fill(tables.LINKS[self.links]),
            "def unrelated(i):\n    return i * i",
            *self.functions(nodes),
        ]
        self.modules[self.data] = [block for block in blocks if block]
        return [nodes]

    def functions(self, table: Table) -> list[str]:
        prefix = "sys.modules[__name__]." if table.kind is tables.MODULE_GETATTR else ""
        return [
            f"def read_{table.name}(table, i):\n    return {table.kind.read}",
            f"def {table.name}(i):\n    return read_{table.name}({prefix}{table.path}, i)",
        ]

    def add_table(self, kind: Kind, module: str) -> Table:
        """Define a table as a variable of a module, or as an attribute of a class or an object."""
        blocks = self.modules[module]
        blocks += [fill(kind.support)] if kind.support else []
        table = Table(kind, module, kind.variable)
        if kind is not tables.MODULE_GETATTR:
            value = self.fill(kind.value, table, is_inside=True)
            holder = f"Holder{next(self.numbers)}"
            place = self.random.choices(["module", "class", "object"], [8, 1, 1])[0]
            if place != "module":
                table = Table(kind, module, f"{holder}.{kind.variable}")
            definitions = {
                "module": f"{kind.variable} = {value}",
                "class": f"class {holder}:\n    {kind.variable} = {value}",
                "object": f"{holder} = types.SimpleNamespace({kind.variable}={value})",
            }
            blocks.append(definitions[place])
        blocks += self.functions(table)
        return table

    def view_module(self, ways: list[str], may_change: bool) -> list[tuple[Table, Reader]]:
        """Define a module that holds one or two tables, and return the readers that it offers."""
        module = f"p{self.seed}_view{next(self.numbers)}"
        homes = sorted({table.module for table in self.tables})
        blocks = self.modules[module] = [f"import types, {', '.join(homes)}"]
        readers = []
        for _ in range(self.random.randint(1, 2)):
            if may_change and self.chance(0.15):
                blocks.append(self.change()[1])
            table, number = self.pick_table(), next(self.numbers)
            variable, function = f"VIEW{number}", f"view{number}"
            code = fill(
                VIEWS[self.random.choice(ways)],
                borrow=self.borrow(table, variable),
                f=function,
                V=variable,
                T=f"{table.module}.{table.path}",
                read=table.reader,
                probes=self.probes,
            )
            blocks.append(code)
            column = table.column(variable, function)
            readers.append((table, Reader(f"{module}.{function}(i)", column, f"import {module}")))
        return readers

    def borrow(self, table: Table, variable: str) -> str:
        """Return a statement that gives a table another name."""
        if not table.path.isidentifier():
            return f"{variable} = {table.module}.{table.path}"
        return f"from {table.module} import {table.path} as {variable}"

    # ---- the script ----

    def program(self) -> Program:
        pending = self.draw_modules()
        self.import_tables(*pending.pop(0))
        for number in range(self.random.randint(2, 4)):
            for _ in range(self.random.randint(0 if number else 1, 4)):
                if pending and self.chance(0.5):
                    self.import_tables(*pending.pop(0))
                self.prepare(self.random.choices(["change", "view", "global"], [6, 3, 1])[0])
            if number == 0:
                position = self.random.randint(1, len(self.steps)) if self.chance(0.25) else 0
                self.steps.insert(position, IMPORT_GRID)
            self.call(f"{self.seed}-{number}")
            if number == 0 and self.chance(0.4 if self.is_large else 0.02):
                self.many_calls(f"{self.seed}-many")
        modules = {name: tuple(blocks) for name, blocks in self.modules.items()}
        return Program(self.seed, modules, tuple(self.steps), self.is_large)

    def draw_modules(self) -> list[tuple[str, list[Table]]]:
        """Define the modules with tables, and return them in the order of their imports."""
        choices = self.kinds
        drawn = self.random.choices(choices, [kind.weight for kind in choices], k=4)
        if self.is_read_only:
            drawn[0] = self.random.choice([k for k in choices if k.variable in tables.LOOK_UPS])
        kinds = list(dict.fromkeys(drawn[: self.random.randint(1, 4)]))
        split = self.random.randrange(len(kinds)) if self.chance(0.4) else len(kinds)
        first = self.data_module() + [self.add_table(kind, self.data) for kind in kinds[:split]]
        if split == len(kinds):
            return [(self.data, first)]
        more = f"p{self.seed}_more"
        self.modules[more] = [fill(tables.HEADER), f"from {self.data} import COUNT, node"]
        return [(self.data, first), (more, [self.add_table(kind, more) for kind in kinds[split:]])]

    def import_tables(self, module: str, defined: list[Table]) -> None:
        self.steps.append(Step("import", f"import {module}"))
        self.tables += defined
        for table in defined:
            self.readers.append((table, Reader(f"{module}.{table.name}(i)", table.column())))

    def pick_table(self) -> Table:
        """Return a table, and prefer those that have been changed."""
        return self.random.choice(self.tables + self.changed)

    def change(self) -> tuple[str, str]:
        """Return the kind and the code of a statement that changes a table."""
        if self.is_read_only:
            table = self.random.choice(
                [table for table in self.tables if table.kind.variable in tables.LOOK_UPS]
            )
            self.changed.append(table)
            return "look-up", self.fill(tables.LOOK_UPS[table.kind.variable], table)
        table = self.random.choice(self.tables)
        self.changed.append(table)
        kind = table.kind
        if kind.changes and self.chance(0.8):
            return "change", self.fill(self.random.choice(kind.changes), table)
        values = kind.rebindings if kind is tables.NODES else (*kind.rebindings, kind.value)
        return "rebinding", self.fill(f"<T> = {self.random.choice(values)}", table)

    def prepare(self, action: str) -> None:
        """Add a step that changes a table, imports a view, or gives the script a global."""
        if action == "change":
            self.steps.append(Step(*self.change()))
        elif action == "view":
            readers = self.view_module(list(VIEWS), may_change=True)
            self.steps.append(Step("import", readers[0][1].needs))
            self.readers += [
                (table, Reader(each.expression, each.column)) for table, each in readers
            ]
        else:
            table, variable = self.pick_table(), f"OWN{next(self.numbers)}_{self.seed}"
            self.steps.append(Step("global", self.borrow(table, variable)))
            reader = Reader(f"{table.reader}({variable}, i)", table.column(variable))
            self.readers.append((table, reader))

    def pick_readers(self) -> list[Reader]:
        weights = [3 if table in self.changed else 1 for table, _ in self.readers]
        drawn = self.random.choices(self.readers, weights, k=self.random.randint(1, 4))
        return list(dict.fromkeys(reader for _, reader in drawn))

    def call(self, label: str) -> None:
        """Add a step that runs a task for each of the `probes`, and prints the results."""
        weights: dict[str, float] = {"read": 12, "direct": 3, "task import": 3, "unrelated": 2}
        # An argument or a result that pickle can't copy is an error in any process pool.
        is_long_ring = self.links == "ring" and self.count > PARTS // 2
        if not is_long_ring and (self.links, self.node_class) != ("tree", "value"):
            weights |= {"argument": 1, "result": 1, "node in a global": 1}
            weights |= {"identity of an argument": 0.3, "identity of a result": 0.3}
        if any(table.kind.variable == "SHAPES" for table in self.tables):
            weights["method"] = 5
        kind = self.random.choices(list(weights), list(weights.values()))[0]

        task = f"task{next(self.numbers)}_{self.seed}"
        node, nodes = f"{self.data}.node", self.tables[0].column()
        code, items, row, columns = "", str(self.probes), "", [nodes]
        if kind in ("read", "task import"):
            readers = self.pick_readers()
            # What such a module derives depends on when a worker first imports it. It therefore
            # serves only one call.
            if kind == "task import":
                offered = self.view_module(list(VIEWS), may_change=False)
                readers = [reader for _, reader in offered] + readers[1:2]
            body = sorted({reader.needs for reader in readers} - {""})
            body.append(f"return ({', '.join(reader.expression for reader in readers)},)")
            code = f"def {task}(i):\n    " + "\n    ".join(body)
            columns = [reader.column for reader in readers]
        elif kind == "direct":
            table = self.pick_table()
            task, columns = f"{table.module}.{table.name}", [table.column()]
        elif kind == "unrelated":
            task = self.random.choice([f"{self.data}.unrelated", "abs", "lambda i: i + 1"])
            columns = [Column("no table", frozenset())]
        elif kind == "method":
            table = next(table for table in self.tables if table.kind.variable == "SHAPES")
            task, columns = f"{table.module}.{table.path}[-1].scale", [table.column()]
            if self.chance(0.5):
                made = (
                    f"<m>derive('Shape<v>', <v>, {self.random.choice(['None', 'vars(<module>)'])})"
                )
                task = self.fill(f"{made}().scale", table)
        elif kind == "node in a global":
            variable = f"OWN{next(self.numbers)}_{self.seed}"
            code = f"{variable} = {node}({self.random.choice(self.probes)})\n"
            code += f"def {task}(i):\n    return [{variable}.weight, {variable} == {node}(i)]"
            columns = [self.tables[0].column(variable)]
        elif kind in ("argument", "identity of an argument"):
            same = "each.number" if kind == "argument" else f"each is {node}(each.number)"
            code = f"def {task}(each):\n    return [each.weight, each.depth, {same}]"
            items = f"[{node}(i) for i in {self.probes}]"
        else:
            same = "each.number" if kind == "result" else f"each is {node}(each.number)"
            task, row = node, f"[each.weight, each.depth, {same}]"

        results = self.results(task, items)
        if row:
            results = f"[{row} for each in {results}]"
        code += f"\nshow({label!r}, lambda: {results})"
        self.steps.append(Step(kind, code.strip(), label, tuple(columns)))

    def results(self, task: str, items: str) -> str:
        """Return an expression that runs a task for each item, with `map` or with `submit`."""
        if self.chance(0.3):
            return f"[f.result() for f in [{GRID}.submit({task}, x) for x in {items}]]"
        return f"{GRID}.map({task}, {items})"

    def many_calls(self, label: str) -> None:
        """Add so many calls that the grid may stop checking a value that they don't use."""
        call = f"{GRID}.submit(lambda n=n: n).result()"
        code = f"show({label!r}, lambda: [{call} for n in range({UNCHANGED_CALLS})])"
        self.steps.append(Step("unrelated", code, label, (Column("no table", frozenset()),)))
