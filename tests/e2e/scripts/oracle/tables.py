"""The kinds of object and of table from which programs are made.

Each program has `COUNT` objects of a class `Node` in `NODES`, and `node(i)` returns one of them.
Its tables share those objects. The templates have these placeholders:

| Placeholder | Meaning                                                                    |
| ----------- | -------------------------------------------------------------------------- |
| `<T>`       | The table.                                                                 |
| `<m>`       | The prefix for the names in the table's module, which is empty within it.  |
| `<i>`       | The number of a node that tasks look at.                                   |
| `<v>`       | A number that the program has nowhere else.                                |

Reading a table may fill a cache or add a default, but no `read` may depend on whether that has
happened. Otherwise, a task's result would depend on which tasks have run in its worker.
"""

from __future__ import annotations

from dataclasses import dataclass

LOADED = "loaded on demand:"
"""The start of the line that a program writes to stderr whenever it loads something lazily."""

HEADER = f"""
import collections, collections.abc, dataclasses, enum, functools, os, sys, threading, types

def note_load(what):
    os.write(2, f"{LOADED} {{__name__}} {{what}}\\n".encode())
"""
_NODE_BODY = """
    def __init__(self, number):
        self.number, self.weight, self.links = number, number % 7 + 1, set()
        self.next = self.before = None
        self.text = str(number % 10) * <text_bytes>
"""
_CACHED = """
    @functools.cached_property
    def depth(self):
        return self.number % 5 + 1
"""
NODE_CLASSES = {
    "identity": f"class Node:{_NODE_BODY}{_CACHED}",
    "slots": f"""class Node:
    __slots__ = "number", "weight", "links", "next", "before", "text"
{_NODE_BODY}
    @property
    def depth(self):
        return self.number % 5 + 1
""",
    "value": f"""class Node:{_NODE_BODY}{_CACHED}
    def __hash__(self):
        return hash(self.number)

    def __eq__(self, other):
        return isinstance(other, Node) and self.number == other.number
""",
}
"""The definitions of `Node`, by how it is hashed and stored."""
LINKS = {
    "none": "",
    "pairs": """
        for i in range(0, COUNT - 1, 2):
            node(i).next, node(i + 1).before = node(i + 1), node(i)
    """,
    "ring": """
        for i in range(COUNT):
            node(i).next, node(i + 1).before = node(i + 1), node(i)
    """,
    "tree": """
        for i in range(1, COUNT):
            node(i).links.add(node((i - 1) // 5))
            node((i - 1) // 5).links.add(node(i))
    """,
}
"""The cycles among the nodes. Pickle can't dump a long ring, or load a tree hashed by value."""


@dataclass(frozen=True)
class Kind:
    """A kind of table."""

    name: str
    variable: str
    value: str
    """An expression that builds the table."""
    read: str
    """An expression of `table` and `i`, whose value is plain data but no tuple."""
    changes: tuple[str, ...] = ()
    """Statements that change the table in place. Some look as if they only read it."""
    rebindings: tuple[str, ...] = ()
    """Expressions for a new value. Building the table again is always possible too."""
    support: str = ""
    """The classes and functions that the table needs."""
    weight: float = 1
    has_nodes: bool = True
    other_variables: tuple[str, ...] = ()
    needs: str = ""
    """A library or a feature that not every environment has."""


NODES = Kind(
    "nodes",
    "NODES",
    "",
    "[table[i].weight, table[i].depth, table[i] is node(i), table[i].next is node(i + 1), "
    "sorted(each.weight for each in table[i].links if each is node(each.number))]",
    (
        "<T>[<i>].weight = <v>",
        "<T>[<i>].depth",
        "<T>[<i>].depth",
        "<T>[<i>] = <m>Node(<i>)",
        "<T>[<i>].text += 'x'",
    ),
    ("<T>.copy()",),
)
_EACH = "for i in range(<m>COUNT)"
_BY_NODE = f"{{<m>node(i): i + <v> {_EACH}}}"
_BY_PAIR = f"{{(<m>node(i), <m>node(i + 1)): 10 {_EACH}}}"
_SET_ITEM = "<T>[<m>node(<i>)] = <v>"
_LAZY_METHODS = """
    def keys(self):
        return range(COUNT + 20)

    def items(self):
        return ((key, self[key]) for key in self.keys())
"""

KINDS = (
    Kind("number", "RATE", "<v>", "table * (i + 1)", weight=1.5, has_nodes=False),
    Kind(
        "options",
        "OPTIONS",
        "{'rate': <v>, 'db': {'ports': [1, 2]}}",
        "[table['rate'] + i, list(table['db']['ports']), table.get('extra')]",
        ("<T>['rate'] = <v>", "<T>['db']['ports'].append(<v>)", "<T>.update(extra=<v>)"),
        ("{**<T>, 'rate': <v>}",),
        weight=2,
        has_nodes=False,
    ),
    Kind(
        "numbers",
        "PRICES",
        f"[i * <v> {_EACH}]",
        "[table[i], len(table)]",
        ("<T>[<i>] = <v>", "<T>.append(<v>)", "<T>.reverse()"),
        ("<T> + [<v>]",),
        has_nodes=False,
    ),
    Kind(
        "values",
        "BY_NAME",
        f"{{f'n{{i}}': <m>node(i) {_EACH}}}",
        "[table[f'n{i}'] is node(i), table[f'n{i}'].weight, len(table)]",
        ("<T>['n<i>'].weight = <v>", "<T>['n<i>'] = <m>node(<i> + 1)", "<T>['new'] = None"),
        ("dict(<T>)",),
        weight=2,
    ),
    Kind(
        "rows",
        "ROWS",
        f"[(i, [<m>node(i)]) {_EACH}]",
        "[[each is node(i), each.weight] for each in table[i][1]]",
        ("<T>[<i>][1].append(<m>node(<i>))", "<T>.reverse()", "<T>[<i>][1][0].weight = <v>"),
        ("<T>[::-1]",),
    ),
    Kind(
        "keys",
        "SCORES",
        _BY_NODE,
        "[table.get(node(i)), len(table)]",
        (_SET_ITEM, "<T>.pop(<m>node(<i>), None)"),
        ("{key: value + <v> for key, value in <T>.items()}",),
        weight=2,
    ),
    Kind(
        "keys in tuples",
        "ROADS",
        _BY_PAIR,
        "table.get((node(i), node(i + 1)))",
        ("<T>[<m>node(<i>), <m>node(<i> + 1)] = <v>", "<T>['other'] = <v>"),
        ("dict(<T>)",),
    ),
    Kind(
        "set",
        "OPEN",
        f"{{<m>node(i) {_EACH} if i % 3 != 1}}",
        "[node(i) in table, sum(each.weight for each in table)]",
        ("<T>.add(<m>node(<i>))", "<T>.discard(<m>node(<i>))"),
        ("<T> ^ {<m>node(<i>)}",),
        weight=1.5,
    ),
    Kind(
        "frozensets",
        "EDGES",
        f"{{frozenset([<m>node(i), <m>node(i + 1)]): i {_EACH}}}",
        "table.get(frozenset([node(i), node(i + 1)]))",
        ("<T>[frozenset([<m>node(<i>), <m>node(<i> + 1)])] = <v>", "<T>[frozenset()] = <v>"),
        ("dict(<T>)",),
    ),
    Kind(
        "frozenset",
        "CHOSEN",
        f"frozenset(<m>node(i) {_EACH} if i % 2)",
        "node(i) in table",
        rebindings=("<T> ^ {<m>node(<i>)}",),
        weight=0.5,
    ),
    Kind(
        "defaultdict with a lambda",
        "TOLL",
        f"<m>collections.defaultdict(lambda: 1, {_BY_PAIR})",
        "table[node(i), node(i + 1)]",
        ("<T>[<m>node(<i>), <m>node(<i>)]", "<T>[<m>node(<i>), <m>node(<i> + 1)] += <v>"),
        weight=2.5,
    ),
    Kind(
        "defaultdict of lists",
        "GROUPS",
        f"<m>collections.defaultdict(list, {{<m>node(i): [<m>node(i + 1)] {_EACH} if i % 4}})",
        "[[each is node(i + 1), each.weight] for each in table[node(i)]]",
        ("<T>['missing']", "<T>[<m>node(<i>)].append(<m>node(<i> + 1))"),
        weight=1.5,
    ),
    Kind(
        "Counter",
        "VISITS",
        f"<m>collections.Counter({_BY_NODE})",
        "table[node(i)]",
        ("<T>.update([<m>node(<i>)])", _SET_ITEM),
        ("<T> + <T>",),
        weight=0.5,
    ),
    Kind(
        "cycle of containers",
        "TREE",
        "<m>make_tree()",
        "[table['children'][i]['parent'] is table, table['children'][i]['node'] is node(i), "
        "table['children'][i]['parent']['size']]",
        ("<T>['size'] = <v>", "<T>['children'].reverse()"),
        ("dict(<T>)",),
        """
        def make_tree():
            root = {"size": 0}
            root["children"] = [{"parent": root, "node": node(i)} for i in range(COUNT)]
            return root
        """,
    ),
    Kind(
        "cached_property",
        "INDEX",
        "<m>Index()",
        "table.positions.get(node(i))",
        ("<T>.positions", "<T>.positions", "<T>.positions[<m>node(<i>)] = <v>"),
        support="""
        class Index:
            def __init__(self):
                self.members = tuple(node(i) for i in range(COUNT))

            @functools.cached_property
            def positions(self):
                return {each: i for i, each in enumerate(self.members)}
        """,
        weight=1.5,
    ),
    Kind(
        "dataclass",
        "PLAN",
        "<m>Plan(<m>node(<i>), <v>, [])",
        "[table.start is node(i), table.speed, [each is node(i) for each in table.stops]]",
        ("<T>.stops.append(<m>node(<i>))",),
        ("<m>dataclasses.replace(<T>, speed=<v>)",),
        """
        @dataclasses.dataclass(frozen=True)
        class Plan:
            start: object
            speed: int
            stops: list
        """,
    ),
    Kind(
        "sentinel",
        "MARKS",
        f"[<m>UNSET {_EACH}]",
        "'unset' if table[i] is UNSET else repr(type(table[i]))",
        ("<T>[<i>] = <v>", "<T>.append(<m>UNSET)"),
        ("list(<T>)",),
        "UNSET = object()",
        weight=0.5,
        has_nodes=False,
        other_variables=("UNSET",),
    ),
    Kind(
        "__getattr__ for keys",
        "SETTINGS",
        "<m>Settings(rate=<v>, home=<m>node(<i>))",
        "[table.rate, table.home is node(i)]",
        ("<T>['rate'] = <v>", "<T>['home'] = <m>node(<i>)"),
        support="""
        class Settings(dict):
            def __getattr__(self, name):
                try:
                    return self[name]
                except KeyError:
                    raise AttributeError(name) from None
        """,
    ),
    Kind(
        "__getattr__ that delegates",
        "UNITS",
        f"<m>Wrapper({_BY_NODE})",
        "table.get(node(i))",
        ("<T>.update({<m>node(<i>): <v>})",),
        support="""
        class Wrapper:
            # Unpickling this raises RecursionError, because `inner` is not there yet.
            def __init__(self, inner):
                self.inner = inner

            def __getattr__(self, name):
                return getattr(self.inner, name)
        """,
        weight=0.7,
    ),
    Kind(
        "__getattr__ that loads",
        "MODELS",
        "<m>Models()",
        "list(getattr(table, f'model{i}'))",
        ("<T>.model<i>", "<T>.model<i>.append(<v>)"),
        support="""
        class Models:
            def __dir__(self):
                return [f"model{i}" for i in range(COUNT + 20)]

            def __getattr__(self, name):
                if not name.startswith("model"):
                    raise AttributeError(name)
                note_load(name)
                return vars(self).setdefault(name, [len(name)])
        """,
        weight=0.7,
        has_nodes=False,
    ),
    Kind(
        "lazy dict",
        "SHARDS",
        "<m>Shards()",
        "table[i]",
        ("<T>[<i>]", "<T>[<i>] = <v>"),
        support=f"""
class Shards(dict):
    def __missing__(self, key):
        note_load(f"shard {{key}}")
        return self.setdefault(key, key * 3)
{_LAZY_METHODS}""",
        weight=0.7,
        has_nodes=False,
    ),
    Kind(
        "lazy Mapping",
        "PAGES",
        "<m>Pages()",
        "list(table[i])",
        ("<T>[<i>]", "<T>[<i>].append(<v>)"),
        support="""
        class Pages(collections.abc.Mapping):
            def __init__(self):
                self.cache = {}

            def __len__(self):
                return COUNT + 20

            def __iter__(self):
                return iter(range(len(self)))

            def __getitem__(self, key):
                if key not in self.cache:
                    note_load(f"page {key}")
                    self.cache[key] = [key]
                return self.cache[key]
        """,
        weight=0.7,
        has_nodes=False,
    ),
    Kind(
        "lock",
        "STORE",
        f"<m>Store({_BY_NODE})",
        "table.get(node(i))",
        ("<T>.entries[<m>node(<i>)] = <v>",),
        support="""
        class Store:
            def __init__(self, entries):
                self.lock, self.entries = threading.Lock(), entries

            def get(self, key):
                with self.lock:
                    return self.entries.get(key)
        """,
    ),
    Kind(
        "generator",
        "SOURCE",
        "{'ids': (i for i in range(9)), 'rate': <v>, 'first': <m>node(<i>)}",
        "[table['rate'], table['first'] is node(i)]",
        ("<T>['rate'] = <v>", "<T>['first'] = <m>node(<i>)"),
        ("{**<T>, 'rate': <v>}",),
        weight=0.7,
    ),
    Kind(
        "__getstate__",
        "CLIENT",
        "<m>Client(<v>)",
        "[table.rate, table.lock.locked(), table.home is node(i)]",
        ("<T>.rate = <v>", "<T>.home = <m>node(<i>)"),
        support="""
        class Client:
            def __init__(self, rate):
                self.rate, self.home, self.lock = rate, node(0), threading.Lock()

            def __getstate__(self):
                return self.rate, self.home

            def __setstate__(self, state):
                self.rate, self.home = state
                self.lock = threading.Lock()
        """,
        weight=0.5,
    ),
    Kind(
        "part that fails to load",
        "FAULTS",
        "{'rate': <v>, 'last': <m>Fault(1, 'old')}",
        "[table['rate'], table['last'].code]",
        ("<T>['rate'] = <v>", "<T>['rate'] = <v>", "<T>['last'] = <m>Fault(<v>, 'new')"),
        support="""
        class Fault(Exception):
            # Unpickling this raises TypeError, because it passes only one argument.
            def __init__(self, code, text):
                super().__init__(text)
                self.code = code
        """,
        weight=0.7,
        has_nodes=False,
    ),
    Kind(
        "classes made at run time",
        "SHAPES",
        "[<m>derive('Shape<v>', <v>)()]",
        "[[each.scale(i), isinstance(each, Shape), type(each) is CLASSES.get(type(each).__name__), "
        "type(each) is globals().get(type(each).__name__)] for each in table]",
        (
            "<T>.append(<m>derive('Shape<v>', <v>)())",
            "<T>.append(<m>derive('Shape<v>', <v>, <m>CLASSES)())",
            "<T>.append(<m>derive('Shape<v>', <v>, vars(<module>))())",
            "<T>.append(type(<T>[0])())",
            "type(<T>[0]).factor = <v>",
        ),
        support="""
        CLASSES = {}

        class Shape:
            def scale(self, i):
                return self.factor * (i + 1)

        def derive(name, factor, registry=None):
            made = type(name, (Shape,), {"factor": factor, "__module__": __name__})
            if registry is not None:
                registry[name] = made
            return made
        """,
        weight=2,
        has_nodes=False,
        other_variables=("CLASSES", r"Shape\d+"),
    ),
    Kind(
        "classes from factories",
        "RECORDS",
        "[<m>make_record(<v>)]",
        "[[each.rate, each.home is node(i), type(each).__name__] for each in table]",
        ("<T>.append(<m>make_record(<v>))", "<T>.append(type(<T>[0])(<v>, <m>node(<i>)))"),
        support="""
        def make_record(rate):
            factory = collections.namedtuple if rate % 2 else dataclasses.make_dataclass
            return factory(f"Record{rate}", ["rate", "home"])(rate, node(0))
        """,
        other_variables=(r"Record\d+",),
    ),
    Kind(
        "enum",
        "COLOURS",
        "{<m>Colour.RED: <m>node(<i>)}",
        "[table.get(each) is node(i) for each in Colour]",
        ("<T>[<m>Colour.BLUE] = <m>node(<i>)",),
        ("dict(<T>)",),
        "Colour = enum.Enum('Colour', ['RED', 'BLUE'], module=__name__)",
        weight=0.5,
    ),
    Kind(
        "functions",
        "HOOKS",
        "[<m>make_hook(<m>node(<i>))]",
        "[hook(node(i)) for hook in table]",
        ("<T>.append(<m>make_hook(<m>node(<i>)))", "<T>.append(lambda each: each.weight + <v>)"),
        ("<T> * 2",),
        """
        def make_hook(home):
            return lambda each: each is home
        """,
    ),
)

LOOK_UPS = {
    "NODES": "<T>[<i>].depth",
    "TOLL": "<T>[<m>node(<i>), <m>node(<i>)]",
    "GROUPS": "<T>['missing']",
    "INDEX": "<T>.positions",
}
"""For some tables, a statement that only reads, and yet adds a key or fills a cache."""

MODULE_GETATTR = Kind(
    "module __getattr__",
    "LATE",
    "{<i>: <v>}",
    "table.get(i)",
    ("<T>", "<T>[<i>] = <v>"),
    support="""
    def __dir__():
        return [*globals(), "LATE", "NEVER_USED"]

    def __getattr__(name):
        if name not in ("LATE", "NEVER_USED"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        note_load(name)
        return globals().setdefault(name, {0: 5})
    """,
    has_nodes=False,
)
"""A table that its module makes on first use."""
