"""Refuses a query that was written for Spark if one of its constructs means something else here.

`dayofweek(d)` is 0 for Sunday here and in DuckDB, but 1 in Spark. Most queries get our meaning.
But a query with a spelling that only Spark knows, such as `RLIKE`, was probably written for Spark.
Its error lists a finding (see `ambiguities.py`) for each construct that differs. The spelling that
a finding offers must not match that finding again.

Both the spellings and the differences are tables of *forms*. A form is a regular expression for
the name of a call, which may be followed by a space and one for its arguments. These are described
by their values if they are constants, and otherwise by their types. `_` matches any one argument.
Casts and operators count as calls, under sqlglot's names:

    expression             name       arguments           a form that matches
    split(path, '/')       split      text,'/'            split _,'_'
    CAST(ts AS BIGINT)     cast       timestamp,BIGINT    cast timestamp,_
    tags[0]                bracket    list,0              bracket list,_

`tests/data/sql/test_spark.py` holds the tables against PySpark's answers.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

from sqlglot import exp
from sqlglot.tokenizer_core import TokenType

from grid.data.sql.errors import SqlError
from grid.data.sql.language import ambiguities, ambiguous_text, parsing
from grid.data.sql.language.engine import is_a, type_of, type_of_field
from grid.data.sql.language.numbers import exact
from grid.data.sql.language.rules import Context, rule
from grid.data.sql.language.tree import branches, is_call

HINT = "/*+"
"""The start of a comment that Spark reads as a hint."""
_SPARK_WORDS = re.compile(r"`|\bWITH (ROLLUP|CUBE)\b|\bDATE_?DIFF(?= \( [A-Z]+ ,)")
"""Finds the spellings that only Spark knows, in a query's `outline`."""
_SPARK_OPERATORS = {"DIV": exp.IntDiv, "REGEXP": exp.RegexpLike, "RLIKE": exp.RegexpLike}
"""Spark's words for operators, with their nodes. Without its node, such a word is a name."""
_SPARK_FORMS = (
    "add_months|approx_percentile|char|collect_(list|set)|curdate|dateadd|(starts|ends)with"
    "|(from|to)_utc_timestamp|get_json_object|is(not)?null|locate|percentile(_approx)?|rlike|size"
    "|sort_array|std|timestamp(add|diff|_seconds|_millis|_micros)|try_to_(date|timestamp)"
    "|(to_)?unix_timestamp|unix_(seconds|millis|micros)",
    "date_?diff|date_sub _,_",
    "date_format _,'[^%]*'",
    "from_unixtime|to_(char|date|timestamp) _,'(?=.*(yy|dd))(?=.*(MM|HH))[^%]*'",
    "cast|trycast _,(?i:LONG|SHORT|BYTE|TIMESTAMP.NTZ)",
)
"""The calls that DataFusion, DuckDB and PostgreSQL don't know. No types are known for these."""

_DIFFERENCES = {
    # Text
    "concat_ws (_,)*list(,_)*": (
        "concat_ws prints a list with brackets, but Spark joins its items. "
        "Write array_to_string(l, separator)"
    ),
    "concat|reverse (_,)*list(,_)*": (
        "concat and reverse take a list as text, unlike Spark. Write array_concat or array_reverse"
    ),
    "concat (_,)*(?!list)[a-z]+(,_)*": "concat skips nulls, but Spark returns null. Write a || b",
    r"regexp_extract _,('_\(_'|text)": (
        "regexp_extract returns the whole match, but Spark the first group. "
        "Write regexp_extract(s, pattern, 1)"
    ),
    r"regexp_replace _,(?!'\^[^|,]*')_,_": (
        "regexp_replace replaces the first match, but Spark all. Add 'g' as a fourth argument"
    ),
    r"split _,('_[][\\.|*+?^$(){}]_'|text)": (
        "split takes plain text, but Spark a pattern. "
        "Write string_split(regexp_replace(s, pattern, chr(1), 'g'), chr(1))"
    ),
    "substr|substring _,(0|integer),_": (
        "substr counts the position 0 as a character, but Spark starts at 1 then. "
        "Write substr(substr(s, start), 1, length)"
    ),
    "left|right _,(-_|integer)": (
        "left and right drop characters for a negative count, but Spark returns ''. "
        "Write substr(s, 1, if(n < 0, 0, n)), and for right, reverse s and the result"
    ),
    "trim '_',text": "trim(a, b) trims a, but Spark trims b. Write trim(BOTH a FROM b)",
    "ltrim|rtrim _,_": (
        "ltrim(a, b) and rtrim(a, b) trim a, but Spark trims b. "
        "Write trim(LEADING a FROM b), or TRAILING"
    ),
    "initcap": (
        "initcap starts a word after any punctuation, but Spark only after a space. "
        "For one word, write upper(left(s, 1)) || lower(substr(s, 2))"
    ),
    "typeof": "typeof gives DuckDB's names of types, and not Spark's. Write arrow_typeof(x)",
    # Numbers and casts
    "log _": "log(x) has the base 10, but in Spark e. Write ln(nullif(greatest(x, 0), 0))",
    r"round floating,[1-9]\d*": (
        "round takes a float's binary value, so 1.005 gives 1.0, but in Spark 1.01. "
        "Write round(x::DECIMAL(38, 10), 2)"
    ),
    r"if _,(('_'|text),(integer|floating|decimal)|(integer|floating|decimal),('_'|text))": (
        "a choice between a number and text is text, but in Spark a number. Cast the text"
    ),
    "isnan": "isnan(NULL) is null, but in Spark false. Write x IS NOT DISTINCT FROM 'NaN'::DOUBLE",
    "intdiv _,(decimal|floating)|(decimal|floating),_": (
        "DIV keeps the fraction of a decimal, but Spark drops it. Write trunc(a / b)"
    ),
    r"to_char (integer|decimal|floating|[-\d.]+),_": (
        "to_char of a number has a place for the sign, unlike Spark. "
        "Write lpad(abs(x)::DECIMAL(38, 2)::TEXT, 6, ' ') for '999.99'"
    ),
    "cast|trycast timestamp,(?i:_INT_|DOUBLE|FLOAT|REAL|DECIMAL.*)": (
        "a timestamp as a number counts fractions of a second, but in Spark seconds. "
        "Write unix_timestamp(t), or epoch(t)"
    ),
    "cast|trycast (floating|decimal),(?i:TIMESTAMP.*)": (
        "a fractional number as a timestamp counts nanoseconds, but in Spark seconds. "
        "Write timestamp_seconds(x)"
    ),
    "cast|trycast _,(?i:DECIMAL|NUMERIC)": (
        "a bare DECIMAL keeps the fraction, but Spark rounds it off. Write DECIMAL(10, 0)"
    ),
    "cast|trycast (list|struct|map),(?i:STRING|TEXT|VARCHAR.*)": (
        "a list, a struct or a map is spelled otherwise as text than in Spark. "
        "Make the text from its members, as with array_to_string"
    ),
    "cast|trycast floating,(?i:STRING|TEXT|VARCHAR.*)": (
        "as text, a float can differ from Spark's, which writes 1.2E7, and 3 for a floor. "
        "Cast it to DECIMAL(38, 2) or BIGINT first"
    ),
    "dpipe|concat_ws (_,)*floating(,_)*": (
        "within text, a float can differ from Spark's, which writes 1.2E7, and 3 for a floor. "
        "Cast it to DECIMAL(38, 2) or BIGINT first"
    ),
    # Dates and times
    "dayofweek": "dayofweek is 0 for Sunday, but in Spark 1. Write isodow(d) % 7 + 1",
    "weekday": "weekday is 0 for Sunday, but in Spark for Monday. Write isodow(d) - 1",
    "extract|date_?part (?i:'dow'|'dayofweek'),_": (
        "the field DOW is 0 for Sunday, but in Spark 1. Write isodow(d) % 7 + 1"
    ),
    "extract|date_?part (?i:'s(ec(ond)?s?)?'),_": (
        "the field SECOND is whole, but in Spark it has a fraction. Write microsecond(t) / 1e6"
    ),
    "dayname|monthname": (
        "dayname and monthname give the full name, but Spark three letters. "
        "Write date_format(d, 'EEE'), or 'MMM'"
    ),
    r"date_?add|date_sub|add_months timestamp,(integer|-?\d+)": (
        "date_add, date_sub and add_months keep the time of day, but Spark returns a date. "
        "Cast the timestamp to DATE first"
    ),
    "date_?add|timestampadd _,_,date": (
        "adding days or months to a date gives a date, but in Spark a timestamp. "
        "Cast the date to TIMESTAMP first"
    ),
    "date_?diff _,_,_": (
        "datediff with a unit counts boundaries, but Spark whole units. "
        "Write date_sub('hour', a, b) with your unit"
    ),
    "timestampdiff (?i:'(month|quarter|year)s?'),_,_": (
        "timestampdiff counts January 31 to February 29 as a month, but Spark doesn't. "
        "Write date_sub('month', a, b) to count it"
    ),
    "sub date,date": (
        "a difference of dates is a number, but in Spark an interval. Write datediff(a, b) for days"
    ),
    "from_unixtime _": (
        "from_unixtime gives a timestamp, but in Spark text. Add the pattern 'yyyy-MM-dd HH:mm:ss'"
    ),
    "to_char|date_format|(try_)?to_(date|timestamp)|from_unixtime|(to_)?unix_timestamp "
    "_,'(_DD_|(?=.*[yd])[^A-Z]*mm[^A-Z]*)'": (
        "this pattern may be read as PostgreSQL's. In Spark, DD is the day of the year, and mm the "
        "minute. Write it as in 'yyyy-MM-dd HH:mm'"
    ),
    "(try_)?to_(date|timestamp)|(to_)?unix_timestamp _,'_(?<!y)yy(?!y)_'": (
        "a year of two digits may lie before 2000, but not in Spark. "
        "Put '20' before it and write yyyy, or write strptime(s, '%d.%m.%y') to allow that"
    ),
    # Lists and structs
    r"bracket (list|other),(integer|\d+)": (
        "the first item of a list is l[1], but in Spark l[0]. Write list_extract(l, i + 1)"
    ),
    "array_contains|arrays_overlap": (
        "a search in a list is false if no item matches and one is null, but in Spark null. "
        "Write x = ANY(l), or list_has_any(a, b) for two lists"
    ),
    "array_position": (
        "array_position is null for a missing item, but in Spark 0. "
        "Write coalesce(list_position(l, x), 0)"
    ),
    "array_remove": "array_remove removes the first match, but Spark all. Write array_remove_all",
    "array_append": (
        "array_append takes null as an empty list, but Spark returns null. "
        "Write if(l IS NULL, NULL, list_append(l, x))"
    ),
    "cardinality list": "cardinality counts the items of inner lists, unlike Spark. Write size(l)",
    "element_at": "element_at gives a list of the map's value, but Spark the value. Write m[key]",
    "struct": "struct names its members c0, c1 and so on, unlike Spark. Write named_struct",
    # Aggregates
    "array_agg": "array_agg keeps nulls, but Spark drops them. Write collect_list",
    "count_if": (
        "count_if is null if all its conditions are, but in Spark 0. "
        "Write count(*) FILTER (WHERE …)"
    ),
    "max_by|min_by": (
        "max_by and min_by skip the rows whose value is null, unlike Spark. "
        "Write first(x ORDER BY key DESC), or ASC NULLS LAST"
    ),
    "percentile_approx|approx_percentile": (
        "an approximate percentile may lie between two values, but Spark returns one of them. "
        "Write quantile_disc(x, fraction)"
    ),
    "listagg|string_agg _": (
        "listagg and string_agg put commas between the values, unlike Spark. Write listagg(x, '')"
    ),
}
"""The finding for each form. The spelling that it offers has Spark's meaning, if any has."""
_UNGUARDED = {
    r"ln|log|log2|log10 (_,)?(?![\d.]*[1-9][\d.]*$|nullif\(greatest\(_; 0\); 0\)$)_": (
        "the logarithm of a number that isn't positive is NaN or infinite, but in Spark null. "
        "Write ln(nullif(greatest(x, 0), 0))"
    ),
    r"char|chr (?!1?\d?\d$|_ % 256$)_": (
        "chr takes any code point, but Spark its remainder by 256. Write chr(n % 256)"
    ),
    r"flatten (?!(array|list).compact\()_": (
        "flatten skips an inner list that is null, but Spark returns null. "
        "Write flatten(array_compact(l)) to skip it"
    ),
}
"""The findings that a guard around the argument avoids. These forms match the arguments' text."""
_AS_IN_SPARK = {
    ambiguities.ALIAS,
    ambiguities.DAY_TEXT,
    ambiguities.DISTINCT_NULLS,
    ambiguities.TRUNCATION,
    ambiguities.UNORDERED,
    ambiguities.WHOLE_TEXT,
    ambiguous_text.BACKSLASH,
    ambiguous_text.DOLLAR,
}
"""The findings of other modules in which our meaning is Spark's. They remain warnings."""
_DIFFERENT_WORDS = {
    r'(?<!AS )(?<!FROM )(?<!JOIN )(?<!\. )"(?! \.)': (
        "a word in double quotes is a name, but in Spark text. Write 'text', or `name`"
    ),
    r"\bPIVOT \(.* COUNT \(.* FOR ": (
        "a count in PIVOT is 0 without rows, but in Spark null. Write sum(1)"
    ),
}
"""The finding for each pattern in a query's `outline`."""
_ESCAPES = (
    r"a backslash in quotes is plain text, but in Spark an escape. Write E'\\d+' for its '\\d+'"
)
_WORDS = r"\w knows the letters of all scripts, but in Spark only ASCII. Write [a-zA-Z0-9_]"
NULLS = "nulls sort last, but in Spark first. Write ORDER BY x NULLS FIRST, or NULLS LAST"
_NULL_MAKERS = (
    exp.Cube,
    exp.GroupingSets,
    exp.Lateral,
    exp.Pivot,
    exp.Rollup,
    exp.SetOperation,
    exp.Unnest,
    exp.Values,
)
"""The clauses after which a column may be null although no file has a null in it."""
_NULL_FREE = re.compile(
    "add|sub|mul|neg|paren|alias|cast|datatype(param)?|distinct|column|identifier|literal"
    "|count|sum|min|max|avg|lower|upper|year|month|day|hour|date_format|date_trunc"
)
"""Matches the names of the nodes that are null only if an operand is."""
_MIXED = "a CASE or UNION of numbers and text is text, but in Spark a number. Cast the text"
_TEXT = re.compile("(large_)?string")
_NUMBER = re.compile(r"u?int\d|float|double|decimal")
"""These two match the names of Arrow's types."""
_FAMILIES = "text integer floating decimal date timestamp any_list struct map"
_KINDS = (
    exp.Anonymous,
    exp.Bracket,
    exp.Cast,
    exp.DPipe,
    exp.Extract,
    exp.IntDiv,
    exp.Sub,
    exp.Substring,
    exp.Trim,
    exp.TryCast,
)
"""The nodes that can have a form."""


def spelling_in(tree: exp.Expr, text: str) -> str:
    """Return a spelling of Spark alone in `tree`, the query `text` as it was parsed, or else ""."""
    outline = parsing.outline(text)
    if found := _SPARK_WORDS.search(outline):
        return found[0].replace("`", "backticks")
    for word, kind in _SPARK_OPERATORS.items():
        if f" {word} " in outline and tree.find(kind):
            return word
    for node in tree.find_all(*_KINDS):
        if any(_has_form(node, form, _spelling) for form in _SPARK_FORMS):
            return _spelling(node.to) if isinstance(node, exp.Cast) else f"{node.name}(…)"
    return f"{HINT} … */" if HINT in text else ""


def refuse(findings: Iterable[str], spelling: str) -> None:
    """Raise SqlError if one of the `findings` of a query with Spark's `spelling` differs there."""
    if lines := "".join(f"\n  {each}" for each in findings if each not in _AS_IN_SPARK):
        raise SqlError(
            f"the query has Spark's {spelling}, but Spark may give it another result:{lines}\n"
            "A query without any of Spark's spellings gets the meanings described here"
        )


def check_spellings(tree: exp.Expr, context: Context) -> None:
    """Note the differences that only show in the query as it was parsed."""
    for pattern, finding in _DIFFERENT_WORDS.items():
        if re.search(pattern, parsing.outline(context.text)):
            context.doubt(finding)
    # Spark keeps the backslash in the escapes of LIKE.
    for token in parsing.tokens(context.text):
        if token.token_type is TokenType.STRING and re.search(r"\\[^_%]", token.text):
            context.doubt(_ESCAPES)
        if token.token_type is TokenType.BYTE_STRING and re.search(r"\\[wW]", token.text):
            context.doubt(_WORDS)
    for node in tree.find_all(exp.Anonymous):
        for form, finding in _UNGUARDED.items():
            if _has_form(node, form, lambda argument: argument.sql().lower()):
                context.doubt(finding)


def sorted_columns(tree: exp.Expr, context: Context) -> set[str]:
    """Return the names of the columns that must have no nulls for `tree` to sort as in Spark.

    If a sort key may be null for another reason, note the difference at once. Only names are
    compared, so a name stands for each column and each alias that has it.
    """
    # The aggregates that have WITHIN GROUP skip nulls.
    values = [
        _sorted_value(key)
        for key in tree.find_all(exp.Ordered)
        if not (key.args.get("desc") or key.meta.get("places_nulls"))
        and not key.find_ancestor(exp.WithinGroup)
    ]
    has_outer_join = any(join.side for join in tree.find_all(exp.Join))
    renames = any(alias.columns for alias in tree.find_all(exp.TableAlias))
    if values and (has_outer_join or renames or tree.find(*_NULL_MAKERS)):
        context.doubt(NULLS)
    names: set[str] = set()
    # The list grows during the loop, by the definitions of the aliases that it uses.
    for value in values:
        for node in value.walk(prune=lambda node: is_call(node, "count")):
            name = node.name.lower()
            if not _NULL_FREE.fullmatch(_name(node)) or name == "all":
                context.doubt(NULLS)
            elif isinstance(node, exp.Column) and name not in names:
                names.add(name)
                values += [each for each in tree.find_all(exp.Alias) if each.alias.lower() == name]
    return names


def _sorted_value(key: exp.Ordered) -> exp.Expr:
    """Return the expression by which `key` sorts. For a position that is unclear, return NULL."""
    value: exp.Expr = key.this
    if not value.is_int:
        return value
    items = getattr(key.find_ancestor(exp.Query), "selects", [])
    if any(item.is_star for item in items):
        return exp.Null()
    return next(iter(items[int(value.name) - 1 :]), exp.Null())


@rule(*_KINDS)
def _difference(node: exp.Expr, context: Context) -> None:
    if context.is_for_spark:
        for form, finding in _DIFFERENCES.items():
            if _has_form(node, form, _value_or_type):
                context.doubt(finding)


@rule(exp.Union)
def _union(node: exp.Expr, context: Context) -> None:
    if context.is_for_spark:
        # The resolver has noted the result's columns. Their `inputs` are those of the two sides.
        for column in node.meta.get("fields") or ():
            _check_mixed_types(map(type_of_field, column.inputs), context)


@rule(exp.Case)
def _case(node: exp.Expr, context: Context) -> None:
    if context.is_for_spark:
        _check_mixed_types(map(type_of, branches(node)), context)


def _check_mixed_types(kinds: Iterable[object], context: Context) -> None:
    names = [str(kind) for kind in kinds]
    if any(map(_TEXT.match, names)) and any(map(_NUMBER.match, names)):
        context.doubt(_MIXED)


def _has_form(node: exp.Expr, form: str, describe: Callable[[exp.Expr], str]) -> bool:
    """Return whether `node` matches `form`, if each argument is spelled by `describe`."""
    names, _, pattern = form.partition(" ")
    if not re.fullmatch(names, _name(node)):
        return False
    arguments = (describe(each).replace(",", ";") for each in node.iter_expressions())
    return not pattern or bool(re.fullmatch(pattern.replace("_", "[^,]*"), ",".join(arguments)))


def _name(node: exp.Expr) -> str:
    return node.name.lower() if isinstance(node, exp.Anonymous) else node.key


def _spelling(argument: exp.Expr) -> str:
    """Return a string or a keyword in quotes, the name of a type, or else "other"."""
    if argument.is_string or isinstance(argument, exp.Var | exp.ByteString | exp.RawString):
        return f"'{argument.name}'"
    return str(argument.meta.get("text", "other"))


def _value_or_type(argument: exp.Expr) -> str:
    """Return the `_spelling` of `argument`, or else its value as a number, or its type's family."""
    spelling = _spelling(argument)
    # A node keeps its type once asked, and the rules may still change what is within these two.
    if spelling != "other" or isinstance(argument, exp.Distinct | exp.Order):
        return spelling
    if (number := exact(argument)) is not None:
        return str(number)
    families = (family for family in _FAMILIES.split() if is_a(argument, family))
    return next(families, spelling).removeprefix("any_")
