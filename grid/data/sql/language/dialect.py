"""Defines the sqlglot dialect that reads users' queries and writes DataFusion's.

The grammar is DuckDB's, which includes nearly all of DataFusion's. sqlglot's stock dialects turn
each function call into a node with a meaning of its own, and write it back under another name and
with other arguments. We turn that off. Every call is an `Anonymous` node, and every type keeps the
text that the user wrote. A query that no rule changes therefore reaches DataFusion as it was typed.
"""

from __future__ import annotations

import functools
from typing import Any, ClassVar

from sqlglot import exp
from sqlglot.dialects.duckdb import DuckDB
from sqlglot.errors import ErrorLevel
from sqlglot.generator import Generator
from sqlglot.parser import Parser, binary_range_parser
from sqlglot.parsers.duckdb import DuckDBParser
from sqlglot.tokenizer_core import TokenType

_KEYWORD_CALLS = ("CAST", "TRY_CAST", "EXTRACT", "POSITION", "SUBSTRING", "TRIM", "OVERLAY")
"""The functions whose arguments may be separated by keywords, as in `extract(year FROM day)`."""
_UNIT_CALLS = ("DATEADD", "DATE_ADD", "DATEDIFF", "DATE_DIFF", "TIMESTAMPADD", "TIMESTAMPDIFF")
"""The functions whose first of three arguments may be a bare word, as in `datediff(day, a, b)`."""


def _with_unit(name: str, arguments: list[exp.Expr]) -> exp.Expr:
    if len(arguments) == 3 and isinstance(arguments[0], exp.Column):
        arguments = [exp.Literal.string(arguments[0].name), *arguments[1:]]
    return call(name.lower(), *arguments)


class Reader(DuckDBParser):
    """Parses DuckDB's grammar, but keeps calls and types as they were written."""

    FUNCTIONS: ClassVar = {name: functools.partial(_with_unit, name) for name in _UNIT_CALLS}
    FUNCTION_PARSERS: ClassVar = {name: Parser.FUNCTION_PARSERS[name] for name in _KEYWORD_CALLS}
    NO_PAREN_FUNCTION_PARSERS: ClassVar = {
        name: DuckDBParser.NO_PAREN_FUNCTION_PARSERS[name] for name in ("ANY", "CASE", "MAP")
    }
    NO_PAREN_FUNCTIONS: ClassVar = {
        token: Parser.NO_PAREN_FUNCTIONS[token]
        for token in (TokenType.CURRENT_DATE, TokenType.CURRENT_TIME, TokenType.CURRENT_TIMESTAMP)
    }
    EXTRACT_FUNCTIONS: ClassVar = {}
    TYPE_CONVERTERS: ClassVar = {}
    TYPE_LITERAL_PARSERS: ClassVar = {}
    STRING_ALIASES = True
    # DataFusion has no lambda functions, so `->` always extracts from JSON.
    LAMBDAS: ClassVar = {TokenType.FARROW: Parser.LAMBDAS[TokenType.FARROW]}
    JSON_OPERATORS: ClassVar[dict[TokenType, Any]] = {
        TokenType.ARROW: lambda self, this, path: call("json_extract", this, path),
        TokenType.DARROW: lambda self, this, path: call("json_extract_string", this, path),
    }
    # In DataFusion, `^` is the exclusive or, and `<=>` is IS NOT DISTINCT FROM.
    BITWISE: ClassVar = Parser.BITWISE
    EQUALITY: ClassVar = {**DuckDBParser.EQUALITY, TokenType.LT_EQ_GT: exp.NullSafeEQ}
    EXPONENT: ClassVar = {TokenType.DSTAR: exp.Pow}
    RANGE_PARSERS: ClassVar = {
        **DuckDBParser.RANGE_PARSERS,
        TokenType.SIMILAR_TO: Parser.RANGE_PARSERS[TokenType.SIMILAR_TO],
        TokenType.TILDE: binary_range_parser(exp.RegexpLike),
    }

    def _parse_types(self, *args: Any, **kwargs: Any) -> exp.Expr | None:
        first = self._curr
        node = super()._parse_types(*args, **kwargs)
        if isinstance(node, exp.DataType):
            node.meta["text"] = self.sql[first.start : self._prev.end + 1]
            # sqlglot would apply the casts of `DATE '2024-01-31'::TEXT` in the opposite order.
            if self._match_pair(TokenType.STRING, TokenType.DCOLON, advance=False):
                return exp.Cast(this=self._parse_primary(), to=node)
        return node

    def _parse_limit(
        self, this: exp.Expr | None = None, top: bool = False, skip_limit_token: bool = False
    ) -> exp.Expr | None:
        # TOP is a keyword only before a number, so that a column can have that name.
        if top and self._next.token_type == TokenType.NUMBER and self._match_text_seq("TOP"):
            skip_limit_token = True
        return super()._parse_limit(this, top, skip_limit_token)

    def _parse_simplified_pivot(self, is_unpivot: bool | None = None) -> Any:
        # As part of a SELECT, `PIVOT t ON …` can be followed by ORDER BY and LIMIT.
        pivot = exp.Subquery(this=super()._parse_simplified_pivot(is_unpivot))
        return self._parse_query_modifiers(exp.select("*").from_(pivot, copy=False))

    def _parse_table_sample(self, as_modifier: bool = False) -> exp.TableSample | None:
        # The tree is the same for `SYSTEM (10)` and `SYSTEM (10 ROWS)`, but their meaning is not.
        start = self._index
        if sample := super()._parse_table_sample(as_modifier):
            sample.meta["words"] = [word.text.upper() for word in self._tokens[start : self._index]]
        return sample

    def _parse_ordered(self, *args: Any, **kwargs: Any) -> exp.Ordered | None:
        # The tree is the same for `ORDER BY x` and `ORDER BY x NULLS LAST`, which differ in Spark.
        if key := super()._parse_ordered(*args, **kwargs):
            key.meta["places_nulls"] = self._tokens[self._index - 2].text.upper() == "NULLS"
        return key

    def _warn_unsupported(self) -> None:
        """Don't log statements that sqlglot doesn't know. DataFusion gets them unchanged."""


def _infix(sign: str) -> Any:
    return lambda self, node: f"({self.sql(node, 'this')} {sign} {self.sql(node, 'expression')})"


class Writer(Generator):
    """Writes a syntax tree in DataFusion's dialect."""

    TRANSFORMS: ClassVar = {
        **Generator.TRANSFORMS,
        exp.Array: lambda self, node: f"[{self.expressions(node, flat=True)}]",
        exp.ArrayContainedBy: _infix("<@"),
        exp.ArrayContainsAll: _infix("@>"),
        exp.ByteString: lambda self, node: self.sql(exp.Literal.string(node.name)),
        exp.CurrentTime: lambda self, node: "current_time()",
        exp.CurrentTimestamp: lambda self, node: "current_timestamp()",
        exp.HexString: lambda self, node: f"x'{node.name}'",
        exp.Map: lambda self, node: self.func("map", node.args["keys"], node.args["values"]),
        # Without the brackets, DataFusion would read `a IS DISTINCT FROM b AND c` as
        # `a IS DISTINCT FROM (b AND c)`.
        exp.NullSafeEQ: _infix("IS NOT DISTINCT FROM"),
        exp.NullSafeNEQ: _infix("IS DISTINCT FROM"),
        exp.Pow: lambda self, node: self.func("power", node.this, node.expression),
        exp.RawString: lambda self, node: self.sql(exp.Literal.string(node.name)),
        exp.RegexpILike: _infix("~*"),
        exp.RegexpLike: _infix("~"),
        exp.StrPosition: lambda self, node: self.func("strpos", node.this, node.args["substr"]),
        exp.ToMap: lambda self, node: f"MAP {self.sql(node, 'this')}",
    }
    LIMIT_FETCH = "LIMIT"
    IGNORE_NULLS_IN_FUNC = False

    def datatype_sql(self, expression: exp.DataType) -> str:
        return str(expression.meta.get("text") or super().datatype_sql(expression))

    def interval_sql(self, expression: exp.Interval) -> str:
        # DataFusion knows more spellings of units within the string than after it.
        amount = expression.this
        unit = expression.unit
        if isinstance(amount, exp.Literal) and isinstance(unit, exp.Var):
            return f"INTERVAL {self.sql(exp.Literal.string(f'{amount.name} {unit.name.lower()}'))}"
        return super().interval_sql(expression)

    def bracket_sql(self, expression: exp.Bracket) -> str:
        return f"{self.sql(expression, 'this')}[{self.expressions(expression, flat=True)}]"

    def struct_sql(self, expression: exp.Struct) -> str:
        members = []
        for member in expression.expressions:
            key = member.this
            value = member.expression
            if isinstance(key, exp.Identifier):
                key = exp.Literal.string(key.name)
            members.append(f"{self.sql(key)}: {self.sql(value)}")
        return "{" + ", ".join(members) + "}"

    def dpipe_sql(self, expression: exp.DPipe) -> str:
        # DataFusion gives `||` the precedence of `*`.
        return " || ".join(
            f"({self.sql(each)})"
            if isinstance(each, exp.Binary) and not isinstance(each, exp.DPipe)
            else self.sql(each)
            for each in (expression.this, expression.expression)
        )

    def not_sql(self, expression: exp.Not) -> str:
        # sqlglot stores `x NOT IN y` as `NOT x IN y`. The two mean the same, but DataFusion names
        # their columns differently, and looks for the former when it plans a join.
        inner = expression.this
        if isinstance(inner, exp.In | exp.Between | exp.Is | exp.SimilarTo):
            subject = self.sql(inner, "this")
            rest = self.sql(inner).removeprefix(subject)
            if not isinstance(inner, exp.Is):
                return f"{subject} NOT{rest}"
            if not inner.args.get("negate"):
                return f"{subject} IS NOT{rest.removeprefix(' IS')}"
        return super().not_sql(expression)


class Grid(DuckDB):
    """The dialect itself, which combines the tokenizer, the parser and the generator."""

    class Tokenizer(DuckDB.Tokenizer):
        IDENTIFIERS: ClassVar = ['"', "`"]
        HEX_STRINGS: ClassVar = [("x'", "'"), ("X'", "'"), ("0x", "")]
        COMMANDS: ClassVar = set()

    Parser = Reader
    Generator = Writer  # type: ignore[assignment]


DIALECT = Grid()
WRITER_OPTIONS: dict[str, Any] = {
    "dialect": DIALECT,
    "normalize_functions": "lower",
    "comments": False,
    "unsupported_level": ErrorLevel.IMMEDIATE,
}


def write(node: exp.Expr) -> str:
    """Return `node` as DataFusion's SQL. Raises UnsupportedError if a part can't be written."""
    return Writer(**WRITER_OPTIONS).sql(node)


def call(name: str, *arguments: exp.Expr) -> exp.Anonymous:
    """Return a call of the function `name`."""
    return exp.Anonymous(this=name, expressions=list(arguments))


def identifier(name: str) -> exp.Identifier:
    """Return `name` as a quoted identifier."""
    return exp.Identifier(this=name, quoted=True)


def select_from(source: exp.Expr, *items: exp.Expr) -> exp.Select:
    """Return a SELECT of `items`, or of all columns, from the table or query `source`."""
    source = exp.Subquery(this=source) if isinstance(source, exp.Select) else source
    return exp.Select(expressions=list(items) or [exp.Star()], from_=exp.From(this=source))


def derived_table(query: exp.Expr, name: str, **alias: Any) -> exp.Subquery:
    """Return `(query) AS name`. The keyword `columns` gives the columns new names."""
    return exp.Subquery(this=query, alias=exp.TableAlias(this=identifier(name), **alias))


def aliased(value: exp.Expr, name: str) -> exp.Alias:
    """Return `value AS name`, without copying the value."""
    return exp.Alias(this=value, alias=identifier(name))


def unwrapped(holder: exp.Paren) -> exp.Expr:
    """Detach and return a tree that was put into `holder` so that its root could be replaced."""
    root: exp.Expr = holder.this.pop()
    return root


def operand(node: exp.Expr) -> exp.Expr:
    """Return `node` in a form that can be put beside any operator, by adding brackets if needed."""
    needs_brackets = isinstance(
        node, exp.Binary | exp.Predicate | exp.Unary | exp.AtTimeZone | exp.Interval
    )
    return exp.Paren(this=node) if needs_brackets and not isinstance(node, exp.Paren) else node


def build(template: str, *arguments: exp.Expr | str | int) -> exp.Expr:
    """Return the tree of the SQL expression `template`, with `arguments` in place of $1, $2 etc.

    A str or an int becomes a literal. A tree is moved into the result, or copied if the template
    uses it again.
    """
    tree = exp.Paren(this=_parsed(template).copy())
    used = set()
    for place in list(tree.find_all(exp.Placeholder)):
        index = int(place.name) - 1
        node = exp.convert(arguments[index])
        node = node.copy() if index in used else node
        is_delimited = isinstance(place.parent, exp.Anonymous | exp.Cast | exp.Paren)
        place.replace(node if is_delimited else operand(node))
        used.add(index)
    return unwrapped(tree)


@functools.lru_cache(maxsize=512)
def _parsed(template: str) -> exp.Expr:
    (tree,) = DIALECT.parse(template)
    assert tree is not None, f"the template {template!r} is empty"
    return tree
