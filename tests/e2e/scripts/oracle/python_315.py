"""Draws programs with `frozendict`, `sentinel` and deferred annotations, which need Python 3.15.

Each of the two generators has a variant here. One makes tables of shared nodes from the new types,
and the other keeps the libraries' types in them. Both add definitions to the script itself, which
are sent by value.
"""

from __future__ import annotations

from dataclasses import replace

from tests.e2e.scripts.oracle.generator import Generator
from tests.e2e.scripts.oracle.programs import GRID, Column, Program, Step, fill
from tests.e2e.scripts.oracle.tables import Kind
from tests.e2e.scripts.oracle.wide_generator import WideGenerator

PYTHON_315 = "Python 3.15"
"""The need of all these programs."""
_EACH = "for i in range(<m>COUNT)"

KINDS = (
    Kind(
        "frozendict of nodes",
        "FIXED",
        f"frozendict({{f'n{{i}}': <m>node(i) {_EACH}}})",
        "[table[f'n{i}'] is node(i), table[f'n{i}'].weight, len(table)]",
        ("<T>['n<i>'].weight = <v>",),
        ("<T> | {'n<i>': <m>node(<i> + 1)}",),
    ),
    Kind(
        "frozendict of lists, from a set",
        "LISTS",
        f"frozendict((key, []) for key in {{f'n{{i}}' {_EACH}}})",
        "[each is node(i) for each in table[f'n{i}']]",
        ("<T>['n<i>'].append(<m>node(<i>))", "<T>['n<i>'].append(<v>)"),
        ("<T> | {'new': [<v>]}",),
    ),
    Kind(
        "frozendict keyed by nodes",
        "RANKS",
        f"frozendict({{<m>node(i): [i] {_EACH}}})",
        "list(table.get(node(i), 'absent'))",
        ("<T>[<m>node(<i>)].append(<v>)",),
        ("<T> | {<m>node(<i>): [<v>]}",),
    ),
    Kind(
        "frozendicts as keys",
        "COSTS",
        f"{{frozendict(home=<m>node(i)): i {_EACH}}}",
        "table.get(frozendict(home=node(i)))",
        ("<T>[frozendict(home=<m>node(<i>))] = <v>", "<T>[frozendict()] = <v>"),
        ("dict(<T>)",),
    ),
    Kind(
        "subclass of frozendict",
        "LIMITS",
        "<m>Limits(rates=[<v>])",
        "[list(table['rates']), getattr(table, 'home', None) is node(i)]",
        ("<T>['rates'].append(<v>)", "<T>.home = <m>node(<i>)"),
        support="class Limits(frozendict):\n    pass",
    ),
    Kind(
        "built-in sentinels",
        "STATES",
        f"[<m>EMPTY {_EACH}]",
        "[table[i] is each for each in (EMPTY, ODD, Mode.AUTO, Mode.OFF)]",
        ("<T>[<i>] = <m>ODD", "<T>[<i>] = <m>Mode.AUTO", "<T>[<i>] = <m>Mode.OFF"),
        ("list(<T>)",),
        """
        EMPTY, ODD = sentinel("EMPTY"), sentinel("<odd>")

        class Mode:
            AUTO, OFF = sentinel("Mode.AUTO"), sentinel("OFF")
        """,
        has_nodes=False,
    ),
    Kind(
        "sentinel without a name",
        "SLOTS",
        "{'free': sentinel('free'), 'used': []}",
        "[each is table['free'] for each in table['used']]",
        ("<T>['used'].append(<T>['free'])", "<T>['used'].append(sentinel('free'))"),
        ("dict(<T>)",),
        has_nodes=False,
    ),
    Kind(
        "dataclass that names itself",
        "CHAIN",
        "<m>Link(<m>node(<i>))",
        "[table.home is node(i), table.rest and table.rest.home.weight]",
        ("<T>.rest = <m>Link(<m>node(<i>))",),
        support="@dataclasses.dataclass\nclass Link:\n    home: Node\n    rest: Link | None = None",
    ),
)
PLACES = {
    "frozendict": ("<H> = frozendict(<N>=<value>, padding=<padding>)", "<H>['<N>']"),
    "nested frozendict": ("<H> = [frozendict(a=frozendict(<N>=<value>))]", "<H>[0]['a']['<N>']"),
    "beside a sentinel": ("<H> = {'mark': sentinel('mark'), '<N>': <value>}", "<H>['<N>']"),
}
DRAWN_VALUES = (
    ("uuid", "frozendict(run=uuid.uuid4().hex, rate=1)"),
    ("time", "[frozendict({time.time_ns(): 1})]"),
    ("random", "frozendict(rows=random.sample(range(100), 20))"),
)

DEFINITIONS = {
    "sentinel of the script": """
        <C>_MARK = sentinel("<name>")
        class <C>:
            AUTO = sentinel("<C>.<name>")
        def make_<C>(i):
            return [<C>.AUTO, <C>_MARK, frozendict(mark=<C>_MARK)][i % 3]
        def read_<C>(each, default=<C>_MARK):
            return [each is <C>.AUTO, each is default, each == frozendict(mark=<C>_MARK), repr(each)]
    """,
    "records that name each other": """
        import dataclasses, typing
        @dataclasses.dataclass(slots=<flag>)
        class <C>:
            rest: <C> | None
            pair: list[<C>Pair] = ()
        class <C>Pair(typing.NamedTuple):
            first: <C>
        def make_<C>(i):
            return <C>(<C>(None), [<C>Pair(i)])
        def read_<C>(each: <C>):
            return [repr(each), repr(typing.get_type_hints(type(each)))]
    """,
    "name that is never defined": """
        import annotationlib, dataclasses
        @dataclasses.dataclass(slots=<flag>)
        class <C>[T: Absent]:
            table: Absent[T]
            size: int
        def make_<C>(i) -> Absent:
            return <C>(None, i)
        def read_<C>(each: Absent):
            types = annotationlib.get_annotations(type(each), format=annotationlib.Format.FORWARDREF)
            return [each.size, types["size"] is int, types["table"].__forward_arg__]
    """,
    "recursive alias": """
        type <C> = list[<C>] | int
        def make_<C>(i) -> <C>:
            return [[i]]
        def read_<C>(each: <C>):
            return [each, <C>.__value__.__args__[0].__args__[0] is <C>]
    """,
}
"""Each defines `make_<C>`, which returns a value, and `read_<C>`, which describes that value."""


class _WithDefinitions(Generator):
    def program(self) -> Program:
        program = super().program()
        steps = program.steps + self.use_definition() + self.use_definition()
        return replace(program, steps=steps, needs=program.needs | {PYTHON_315})

    def use_definition(self) -> tuple[Step, ...]:
        """Return the steps that pass values of one of the `DEFINITIONS` to tasks and back."""
        kind, template = self.random.choice(list(DEFINITIONS.items()))
        name = f"Own{next(self.numbers)}_{self.seed}"
        label = self.random.choice(["AUTO", f"{name}_MARK"])
        steps = [Step("global", fill(template, C=name, name=label, flag=self.chance(0.5)))]
        make, read = f"make_{name}", f"read_{name}"
        ways = {
            "argument": self.results(read, f"list(map({make}, range(3)))"),
            "result": f"map({read}, {self.results(make, 'range(3)')})",
            "inside": f"{GRID}.map(lambda i: {read}({make}(i)), range(3))",
        }
        for way, results in ways.items():
            label = f"{self.seed}-{name}-{way}"
            code = f"show({label!r}, lambda: {results})"
            steps.append(Step("definition", code, label, (Column(kind, frozenset()),)))
        return tuple(steps)


class NewGenerator(_WithDefinitions):
    kinds = KINDS

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.is_read_only = self.is_large = False


class NewWideGenerator(_WithDefinitions, WideGenerator):
    places = PLACES
    drawn_values = DRAWN_VALUES

    def program(self) -> Program:
        program = super().program()
        self.steps = []
        self.use_drawn_value()
        modules = {name: tuple(blocks) for name, blocks in self.modules.items()}
        return replace(program, modules=modules, steps=(*program.steps, *self.steps))
