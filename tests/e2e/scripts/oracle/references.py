"""The kinds of table that depend on their objects' hashes or lifetimes.

The templates have the placeholders of `tables.py`. Each kind has variables and classes of its own,
so that no other table holds its objects.
"""

from __future__ import annotations

import itertools

from tests.e2e.scripts.oracle.programs import fill
from tests.e2e.scripts.oracle.tables import Kind

HASHED_CLASSES = {
    "dataclass": """
        @dataclasses.dataclass(unsafe_hash=True)
        class <C>:
            name: str
    """,
    "methods": """
        class <C>:
            def __init__(self, name):
                self.name = name

            def __hash__(self):
                return hash(self.name)

            def __eq__(self, other):
                return isinstance(other, <C>) and self.name == other.name
    """,
    "slots": """
        @dataclasses.dataclass(unsafe_hash=True, slots=True)
        class <C>:
            name: str
    """,
}
INDEXES = {
    "set": ("set()", "<x>", "<I>.discard(<key>)", "<I>.add(<key>)"),
    "keys": ("{}", "<x>", "<I>.pop(<key>, None)", "<I>[<key>] = 1"),
    "tuple keys": ("{}", "(1, <x>)", "<I>.pop(<key>, None)", "<I>[<key>] = 1"),
    "frozenset keys": ("{}", "frozenset([<x>])", "<I>.pop(<key>, None)", "<I>[<key>] = 1"),
    "new frozenset": ("frozenset()", "<x>", "<I> = <I> - {<key>}", "<I> = <I> | {<key>}"),
    "new dict": (
        "{}",
        "<x>",
        "<I> = {key: 1 for key in <I> if key != <key>}",
        "<I> = {**<I>, <key>: 1}",
    ),
}
"""For each index `<I>`: its empty value, the key for `<x>`, and how to remove and add that key."""


def hashed(style: str, index: str, is_filled: bool) -> Kind:
    """Return a list of objects that are hashed by their names, with an index of some of them.

    The change takes an object out of the index if it is there, renames it, and adds it. No hash
    changes while its object is in a table.
    """
    start = "filled" if is_filled else "empty"
    variable = f"{style}_{index}_{start}".replace(" ", "_").upper()
    cls, index_variable = variable.title().replace("_", ""), f"{variable}_INDEX"
    empty, key, remove, add = INDEXES[index]

    def code(template: str, item: str, prefix: str = "") -> str:
        return fill(template, key=key, x=item, I=prefix + index_variable)

    maker = [
        f"def make_{cls}():",
        f"global {index_variable}",
        f"made = [{cls}(f'n{{i}}') for i in range(COUNT)]",
        *([f"for each in made[::2]:\n        {code(add, 'each')}"] if is_filled else []),
        "return made",
    ]
    support = [
        fill(HASHED_CLASSES[style], C=cls),
        f"{index_variable} = {empty}",
        "\n    ".join(maker),
    ]
    looked_up = ", ".join(
        code("<key> in <I>", item) for item in ("table[i]", f"{cls}(table[i].name)")
    )
    return Kind(
        f"hashed field, {index}",
        variable,
        f"<m>make_{cls}()",
        f"[table[i].name, {looked_up}, len({index_variable})]",
        (code(f"{remove}\n<x>.name = 'n<v>x'\n{add}", "<T>[<i>]", "<m>"),),
        support="\n\n".join(support),
        has_nodes=False,
        other_variables=(index_variable,),
    )


HASHED = list(itertools.starmap(hashed, itertools.product(HASHED_CLASSES, INDEXES, (False, True))))

WEAK_TABLES = {
    "WeakValueDictionary": (
        "weakref.WeakValueDictionary()",
        "table[each.number] = each",
        "table.values()",
    ),
    "WeakKeyDictionary": ("weakref.WeakKeyDictionary()", "table[each] = each.number", "table"),
    "WeakSet": ("weakref.WeakSet()", "table.add(each)", "table"),
    "ref": ("[]", "table.append(weakref.ref(each))", "filter(None, [ref() for ref in table])"),
}
"""For each weak table: its empty value, how to add `each`, and its living objects."""
WEAK_SUPPORT = """
    import weakref

    class <C>:
        def __init__(self, number):
            self.number, self.gain = number, 1

    <K> = []

    def add_<C>(table, number):
        each = <C>(number)
        <K>.append(each)
        <add>

    def make_<C>():
        table = <empty>
        for number in range(<count>):
            add_<C>(table, number)
        return table
"""


def weak(name: str, use: str) -> Kind:
    """Return a weak table, whose objects a list keeps alive.

    Tasks read only the table, unless `use` is "identity". With "death", the script also drops
    objects from the list. They are in no cycle, so they die at once.
    """
    variable = f"{name}_{use}".upper()
    cls, kept = f"{name.title()}{use.title()}", f"{variable}_KEPT"
    empty, add, living = WEAK_TABLES[name]
    last = f"each in {kept}" if use == "identity" else "0"
    changes = [f"<m>add_{cls}(<T>, <v>)"]
    if use != "empty":
        changes.append(f"<m>{kept}[-1].gain = <v>")
    if use == "death":
        changes.append(f"<m>add_{cls}(<T>, <v>)\ndel <m>{kept}[0]")
    count = 0 if use == "empty" else 2
    return Kind(
        f"weakref.{name}/{use}",
        variable,
        f"<m>make_{cls}()",
        f"sorted([each.number, each.gain, {last}] for each in {living})",
        tuple(changes),
        support=fill(WEAK_SUPPORT, C=cls, K=kept, add=add, empty=empty, count=count),
        has_nodes=False,
        other_variables=(kept,),
    )


WEAK = [weak(name, use) for name in WEAK_TABLES for use in ("empty", "filled", "identity", "death")]
