"""Draws the programs that vary what a table is, where it is kept, and how a task finds it.

`generator.py` varies the objects that tables share, and the order of imports. The programs here
have few and plain nodes, so that a release which gets those wrong can still get these right. Each
has one to three tables from `library_types.py` or `references.py` in the `PLACES`. It may also have
a table that a function imports, in a package `p7_package` or in a module with a standard name.

A few programs use a value that is drawn at import, or a cache of `functools`.
"""

from __future__ import annotations

from dataclasses import replace

from tests.e2e.scripts.oracle import library_types, references
from tests.e2e.scripts.oracle.generator import QUICK_BYTES, Generator, Reader, Table
from tests.e2e.scripts.oracle.programs import IMPORT_GRID, Column, Program, Step, fill
from tests.e2e.scripts.oracle.tables import Kind

FAMILIES = (
    (library_types.STANDARD, 70),
    (references.HASHED, 10),
    (references.WEAK, 8),
    (library_types.NUMPY, 6),
    (library_types.PANDAS, 3),
)
"""The groups of kinds, with their weights. Importing pandas costs as much as several programs."""
IMPORTED_SHARE = 0.15
"""The share of programs with a table that a function imports."""
DRAWN_OR_CACHED_SHARE = 0.03
"""The share of programs with a drawn value or a cache."""

PLACES = {
    "module": ("<N> = <value>", "<N>"),
    "dict": ("<H> = {'<N>': <value>, 'padding': <padding>}", "<H>['<N>']"),
    "list": ("<H> = [<padding>, [<value>]]", "<H>[1][0]"),
    "tuple": ("<H> = (<value>, <padding>)", "<H>[0]"),
    "instance": (
        "class <H>Type:\n    def __init__(self):\n"
        "        self.<N>, self.padding = <value>, <padding>\n\n<H> = <H>Type()",
        "<H>.<N>",
    ),
    "slot": (
        "class <H>Type:\n    __slots__ = ('<N>',)\n\n<H> = <H>Type()\n<H>.<N> = <value>",
        "<H>.<N>",
    ),
    "class": ("class <H>:\n    <N> = <value>", "<H>.<N>"),
    "enum member": (
        "class <H>(enum.Enum):\n    FIRST = 1\n\n<H>.FIRST.<N> = <value>",
        "<H>.FIRST.<N>",
    ),
    "tuple subclass": (
        "class <H>Type(tuple):\n    pass\n\n<H> = <H>Type([1, 2])\n<H>.<N> = <value>",
        "<H>.<N>",
    ),
    "globals of eval": (
        "<H> = {'<N>': <value>, 'padding': <padding>}\neval('1 + 1', <H>)",
        "<H>['<N>']",
    ),
}
"""For each place, the definition of a table `<N>` in a holder `<H>`, and the path to the table."""
RARE_PLACES = "enum member", "tuple subclass", "globals of eval"
"""These are drawn less often. Reports name them, since they are likelier at fault than the type."""

SUBMODULE_NAMES = "calendar", "types", "random", "json", "statistics", "logging", "rates"
TOP_LEVEL_NAMES = "colorsys", "wave", "trace", "profile", "turtle", "symtable"
"""A user's module can hide these, because neither the grid nor any drawn type imports them."""
ABSOLUTE_IMPORTS = {
    "from <module> import <N>": "<N>",
    "import <module>": "<module>.<N>",
    "import <module> as home": "home.<N>",
}
RELATIVE_IMPORTS = {
    "from <dots><name> import <N>": "<N>",
    "from <dots><name> import <N> as table": "table",
    "from <dots> import <name>": "<name>.<N>",
}
"""The statements by which a function imports a table, each with the path to the table."""

DRAWN_VALUES = (
    ("time", "time.time_ns()"),
    ("datetime", "f'run-{datetime.datetime.now():%H%M%S-%f}'"),
    ("datetime", "datetime.datetime.now()"),
    ("uuid", "uuid.uuid4()"),
    ("uuid", "{'run': uuid.uuid4().hex, 'rate': 1}"),
    ("random", "random.sample(range(100), 20)"),
    ("random", "set(random.Random().sample(range(100), 20))"),
)
"""The expressions that differ at each import, each with the module that it needs."""
CACHES = "functools.cache", "functools.lru_cache(maxsize=8)", "functools.lru_cache"


class WideGenerator(Generator):
    places = PLACES
    drawn_values: tuple[tuple[str, str], ...] = DRAWN_VALUES

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.is_read_only = self.is_large = False
        self.count = self.random.choice([4, 6, 9, 70])
        self.probes = [0, 1, self.count - 1]
        self.node_class, self.links = "identity", "none"

    def draw_text_bytes(self) -> int:
        return 1

    def program(self) -> Program:
        self.data_module()
        self.steps.append(Step("import", f"import {self.data}"))
        for kind in self.draw_kinds():
            table = self.place(kind)
            self.tables.append(table)
            self.readers.append((table, Reader(f"{self.data}.{table.name}(i)", table.column())))
        imported = self.add_imported_table() if self.chance(IMPORTED_SHARE) else None
        hides_a_module = any(name in self.modules for name in TOP_LEVEL_NAMES)
        self.steps.insert(len(self.steps) if self.chance(0.1) else 0, IMPORT_GRID)

        rounds = self.random.randint(1, 4)
        only_change = self.random.randrange(rounds) if self.chance(0.4) else None
        for number in range(rounds):
            if self.chance(0.15):
                self.add_alias()
            for table in self.tables:
                if number == only_change or (only_change is None and self.chance(0.8)):
                    self.steps.append(Step(*self.change_table(table)))
            self.read_tables(f"{self.seed}-{number}")
        if self.chance(DRAWN_OR_CACHED_SHARE):
            self.random.choice([self.use_drawn_value, self.use_cache])()
        if imported:
            self.sweep(*imported)

        modules = {name: tuple(blocks) for name, blocks in self.modules.items()}
        needs = frozenset(table.kind.needs for table in self.tables) - {""}
        steps = tuple(self.steps)
        return Program(self.seed, modules, steps, self.is_large, needs, hides_a_module)

    def draw_kinds(self) -> list[Kind]:
        families, weights = zip(*FAMILIES, strict=True)
        drawn = [
            self.random.choices(family, [kind.weight for kind in family])[0]
            for family in self.random.choices(families, weights, k=self.random.randint(1, 3))
        ]
        return list(dict.fromkeys(drawn))

    def place(self, kind: Kind) -> Table:
        """Define a table in one of the `PLACES`, which is sometimes too large for a small value."""
        weights = [1 if name in RARE_PLACES else 4 for name in self.places]
        (place,) = self.random.choices(list(self.places), weights)
        if place in RARE_PLACES:
            kind = replace(kind, name=f"{kind.name}, {place}")
        names = {"H": f"Holder{next(self.numbers)}", "N": kind.variable}
        definition, path = (fill(template, **names) for template in self.places[place])
        table = Table(kind, self.data, path)
        padding = f"list(range({QUICK_BYTES // 2}))" if self.chance(0.25) else "None"
        value = self.fill(kind.value, table, is_inside=True)
        definition = fill(definition, value=value, padding=padding)
        self.modules[self.data] += [kind.support, definition, *self.functions(table)]
        return table

    def add_imported_table(self) -> tuple[Table, str]:
        """Add a table that tasks reach only through an import in a function.

        Return the table and that function.
        """
        is_top_level = self.chance(0.15)
        package, dots = f"p{self.seed}_package", "."
        name = self.random.choice(TOP_LEVEL_NAMES if is_top_level else SUBMODULE_NAMES)
        module, user = name, f"p{self.seed}_user"
        imports = ABSOLUTE_IMPORTS
        if not is_top_level:
            module, user = f"{package}.{name}", f"{package}.user"
            self.modules[f"{package}.__init__"] = []
            if self.chance(0.25):
                user, dots = f"{package}.inner.user", ".."
                self.modules[f"{package}.inner.__init__"] = []
            if self.chance(0.75):
                imports = RELATIVE_IMPORTS
        statement, path = self.random.choice(list(imports.items()))

        size = self.random.choice([5, QUICK_BYTES // 32, QUICK_BYTES // 8, QUICK_BYTES // 2])
        how = "relative import" if imports is RELATIVE_IMPORTS else "import in a function"
        kind = Kind(
            "module with a standard name" if is_top_level else how,
            "FARES",
            f"{{day: 100 for day in range({size})}}",
            "[table.get(i), len(table)]",
            ("<T>[<i>] = <v>", "<T>[<i>] = <v>", "<T>[-<v>] = 1"),
            has_nodes=False,
        )
        table = Table(kind, module, kind.variable)
        self.modules[module] = [f"{kind.variable} = {kind.value}", *self.functions(table)]
        function = f"def fare(i):\n    {statement}\n    return [{path}.get(i), len({path})]"
        self.modules[user] = [fill(function, module=module, name=name, dots=dots, N=kind.variable)]
        self.steps.append(Step("import", f"import {module}, {user}"))
        self.tables.append(table)
        self.readers.append((table, Reader(f"{user}.fare(i)", table.column())))
        return table, f"{user}.fare"

    def sweep(self, table: Table, function: str) -> None:
        """Add changes of one table, and between them only calls of this function."""
        for number in range(3):
            label = f"{self.seed}-sweep{number}"
            self.steps.append(Step(*self.change_table(table)))
            code = f"show({label!r}, lambda: {self.results(function, str(self.probes))})"
            self.steps.append(Step("read", code, label, (table.column(),)))

    def add_alias(self) -> None:
        """Let another module or a global of the script hold a table too."""
        self.prepare(self.random.choice(["view", "global"]))

    def change(self) -> tuple[str, str]:
        return self.change_table(self.random.choice(self.tables))

    def change_table(self, table: Table) -> tuple[str, str]:
        """Return the kind and the code of a statement that changes the table in place."""
        self.changed.append(table)
        return "change", self.fill(self.random.choice(table.kind.changes), table)

    def read_tables(self, label: str) -> None:
        """Add a call that reads all tables, or one call for each way to read a table."""
        readers = [reader for _, reader in self.readers]
        groups = [readers] if self.chance(0.5) else [[reader] for reader in readers]
        for number, group in enumerate(groups):
            task = f"task{next(self.numbers)}_{self.seed}"
            code = f"def {task}(i):\n    return ({', '.join(each.expression for each in group)},)\n"
            # A function of a package reaches less if the task doesn't name the package.
            if len(group) == 1 and group[0].expression.endswith(".fare(i)"):
                code, task = "", group[0].expression.removesuffix("(i)")
            code += f"show('{label}-{number}', lambda: {self.results(task, str(self.probes))})"
            columns = tuple(each.column for each in group)
            self.steps.append(Step("read", code, f"{label}-{number}", columns))

    def use_drawn_value(self) -> None:
        """Add a call that asks whether tasks see the value that the script's import has drawn."""
        module, label = f"p{self.seed}_run", f"{self.seed}-drawn"
        library, value = self.random.choice(self.drawn_values)
        self.modules[module] = [
            f"import {library}",
            f"DRAWN = {value}",
            "def drawn(i):\n    return DRAWN",
        ]
        results = self.results(f"{module}.drawn", str(self.probes))
        code = f"show({label!r}, lambda: [each == {module}.DRAWN for each in {results}])"
        column = Column("value drawn at import", frozenset({"DRAWN"}))
        self.steps += [Step("import", f"import {module}"), Step("read", code, label, (column,))]

    def use_cache(self) -> None:
        """Add a sweep over the input of a cached function.

        The script clears its cache after each change, or else it has filled the cache itself. In
        both cases, no result depends on what tasks have put there.
        """
        module = f"p{self.seed}_model"
        self.modules[module] = [
            "import functools",
            "FACTOR = 1",
            f"@{self.random.choice(CACHES)}\ndef growth_table():\n    return [FACTOR, 2 * FACTOR]",
            "def growth(i):\n    return growth_table()[i % 2]",
        ]
        self.steps.append(Step("import", f"import {module}"))
        filler = self.random.choice(["tasks", "tasks", "the import", "the script"])
        if filler == "the import":
            self.modules[module].append("growth_table()")
        elif filler == "the script":
            self.steps.append(Step("look-up", f"{module}.growth_table()"))
        names = frozenset({"growth_table", "FACTOR"})
        column = Column(f"cache filled by {filler}", names)
        for number in range(3):
            change = f"{module}.FACTOR = {next(self.numbers)}"
            if filler != "the script":
                change += f"\n{module}.growth_table.cache_clear()"
            label = f"{self.seed}-cache{number}"
            code = f"show({label!r}, lambda: {self.results(f'{module}.growth', str(self.probes))})"
            self.steps += [Step("change", change), Step("read", code, label, (column,))]
