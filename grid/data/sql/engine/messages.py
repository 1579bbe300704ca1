"""Turns DataFusion's errors into short messages in the user's terms.

DataFusion raises plain `Exception`s, so errors are recognized by their text. That text speaks of
the translated query, uses Arrow's names for types, and may contain a dump of Rust's data
structures. `_REWORDINGS` replaces the common messages. Any other message is cut short before such a
dump. Where possible, the result underlines the word of the user's query that is at fault.
"""

from __future__ import annotations

import ast
import re

from grid.data.sql import errors
from grid.data.sql.errors import SqlError, shortened

MESSAGE_CHARS_MAX = 400
_PREFIXES = re.compile(
    r"(?s)^.*\ncaused by\n"
    r"|(?:DataFusion|SQL|Schema|Execution|Arrow|External|Cast|Internal|Compute|Parser"
    r"|Invalid argument) error: |Error during planning: "
)
_TYPES = {
    r"(?:Large)?Utf8(?:View)?": "TEXT",
    r"Int64": "BIGINT",
    r"Int32": "INTEGER",
    r"Int16": "SMALLINT",
    r"Int8": "TINYINT",
    r"UInt64": "BIGINT UNSIGNED",
    r"Float64": "DOUBLE",
    r"Float32": "REAL",
    r"Boolean": "BOOLEAN",
    r"Date(?:32|64)": "DATE",
    r"Timestamp\([^()]*\)": "TIMESTAMP",
    r"Time(?:32|64)\(\w+\)": "TIME",
    r"(?:Interval|Duration)\(\w+\)": "INTERVAL",
    r"Decimal(?:128|256)": "DECIMAL",
}
"""Maps Arrow's names of types, as regular expressions, to the names that SQL has for them."""
_DUMP = re.compile(r"\s*(?:\b\w+[(\[]+)*\b\w+ \{ |\b[A-Z]\w+\(\[?[A-Z]\w+\(")
"""Matches the start of a Rust value in its debug format, such as `Some(Ident { value: …`."""
_OWN_ERROR = re.compile(r"""value: SqlError\((('|")(?:\\.|(?!\2)[^\\])*\2)\), traceback""")
"""Matches a SqlError from a function in `language/udfs.py`. The group is its message's `repr`."""
_OWN_PLAN = re.compile(
    r"Optimizer rule '|Internal error|Invalid \(non-executable\) plan|SanityCheckPlan"
    r"|named \"\?table\?\"|named __(?:common_expr|scalar_sq|correlated_sq)"
    r"|Schema contains (?:duplicate|qualified)|require unique expression names"
)
"""Matches the errors that DataFusion raises about its own rewriting of a query."""
UNSUPPORTED = (
    "the query is valid, but not supported in this form, because DataFusion can't plan it. "
    "Try to write a subquery as a join, or to compute a complex key or a repeated expression in a "
    "WITH query and give it a name"
)
_REWORDINGS = (
    (
        errors.SEVERAL_ROWS,
        f"{errors.SEVERAL_ROWS}. Use an aggregate such as max() in it, or compare with IN",
    ),
    (
        r"Function '(?P<word>\w+)' (?:requires|expects) .*? but received String",
        r"\g<word> can't take text. Convert the text to a number first",
    ),
    (
        r"Function '(?P<word>\w+)' expects (\d+) arguments? but received (\d+)",
        r"\g<word> has the wrong number of arguments. It takes \2, not \3",
    ),
    (
        r"No function matches the given name and argument types '(?P<word>\w+)\((.*?)\)'\. You",
        r"\g<word> can't take arguments of the types (\2). Convert them with CAST",
    ),
    (
        r"(?:coerce arithmetic expression|result type for [\w ]*operation"
        r"|common argument type for [\w ]*operation) (.*?)(?: to valid types|: |$)",
        r"the types in \1 don't fit together. Convert one side with CAST",
    ),
    (
        r"value of (\S+) is out of range (\w+)",
        r"integer overflow: \1 doesn't fit into a \2. Cast the numbers to DECIMAL(38) or DOUBLE",
    ),
    (
        r'column "(?:[^"]*\.)?(?P<word>[^".]+)" must appear in the GROUP BY',
        r"\g<word> must be in GROUP BY, or within an aggregate such as max(\g<word>)",
    ),
    (
        r"Aggregate function calls cannot be nested",
        "an aggregate can't contain another one. Compute the inner one in a subquery",
    ),
    (
        r"does not support logical expression "
        r"(?:InSubquery|Exists|ScalarSubquery|SetComparison|OuterReferenceColumn)",
        "the query is valid, but a subquery of this form, or in this place, is not supported. "
        "Write it as a join",
    ),
    (
        r"does not support logical expression WindowFunction|Window function calls are not allowed",
        "a window function is not allowed in this place. To filter by it, use QUALIFY",
    ),
    (
        r"Unsupported JOIN operator (?P<word>Semi|Anti)",
        r"this join needs a side. Write LEFT or RIGHT before \g<word>",
    ),
    (
        r"Ambiguous reference to unqualified field \"?(?P<word>[^\s\"]+)\"?$",
        r"\g<word> is ambiguous. Name its table, as in TABLE.\g<word>",
    ),
    (
        r"Unsupported SQL type (?P<word>\w+)",
        r"no type is named \g<word>. Use one such as TEXT, BIGINT, DOUBLE, DATE or TIMESTAMP",
    ),
    (
        r"table function '(?P<word>.*)' not found",
        r"no table function is named \g<word>. "
        "To read files, use read_csv, read_json or read_parquet",
    ),
    (
        r"Unsupported ast node (?:in sqltorel: )?(?P<word>\w+)",
        r"\g<word> is not supported. Rewrite the query without it",
    ),
    (
        r"only supports a single SQL statement",
        "give one query at a time, without a second one after ;",
    ),
    (
        r"^(?:DML|DDL|Statement) not supported",
        "only queries are supported, and no statement that changes tables or settings. "
        "To save a result, use -o FILE (in a script: result.write(FILE))",
    ),
    (
        r"Conflicting ordering requirements in aggregate",
        "these aggregates can't have different ORDER BY clauses in one SELECT. "
        "Compute them in separate subqueries, and join those",
    ),
    (
        r"Aggregate ORDER BY is not implemented for window",
        "a call with OVER can't have ORDER BY among its arguments. Move that into OVER (…), "
        "and add ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING for the whole partition",
    ),
    (
        r"`retract_batch` is not implemented",
        "this aggregate needs a window that starts at UNBOUNDED PRECEDING. "
        "For other windows, apply a list function to array_agg(x) OVER (…)",
    ),
    (
        r"^Plan: \[.* does not satisfy",
        "the query is valid, but not supported, because DataFusion can't plan a sort or a window "
        "of it. Compute the keys in a subquery",
    ),
    (
        r"(\S+) is too (?:large|small) to store in a \w+ of precision (\d+)",
        r"overflow: \1 has more than the \2 digits of its DECIMAL. Cast it to a wider type",
    ),
    (
        r"Cannot cast timezone to different timezone|error computing timezone offset",
        "a local time doesn't exist or is ambiguous, because the clocks change then. "
        "Give its offset, as in '2024-10-27 02:30:00+02:00', or compare with to_local_time(…)",
    ),
    (
        r"Timestamp out of range",
        "a timestamp is out of range, or falls in an hour that a change of the clocks skips or "
        "repeats. Add hours instead of days, or compute with to_local_time(…)",
    ),
    (
        r"Placeholder '.*' was not provided",
        "parameters such as $1 are not supported. Write the value into the query",
    ),
)
"""Pairs of a pattern and the message that replaces a match. The group `word` is underlined."""


def explained(error: BaseException, text: str) -> SqlError:
    """Turn an exception that DataFusion raised for the query `text` into a readable SqlError."""
    if match := _OWN_ERROR.search(str(error)):
        return SqlError(ast.literal_eval(match[1]))
    engine_text = " ".join(
        _PREFIXES.sub("", str(error)).partition("Candidate functions:")[0].split()
    )
    if match := re.match(
        r'(?:Parser|Tokenizer)Error\("(.*?)(?: at Line: (\d+), Column: (\d+))?"\)', engine_text
    ):
        return _syntax_error(match[1].replace('\\"', '"'), match[2], match[3], text)
    if match := re.match(r"Invalid function '(.*?)'", engine_text):
        return errors.at_word(_no_function(match[1]), text, match[1])
    if _is_engines_fault(error, engine_text, text):
        return SqlError(UNSUPPORTED)
    # Group 1 is the whole name, such as `t."x"`, and group 2 is its last part without quotes.
    if match := re.match(r"No field named (\S*?\"?([^\s.\"]+)\"?)\.(?: |$)", engine_text):
        return errors.at_word(errors.no_column(_tidied(match[1]), match[2], []), text, match[2])
    if match := re.match(r"table '(?:datafusion\.)?(?:public\.)?(.*)' not found", engine_text):
        return errors.at_word(errors.no_table(match[1]), text, match[1].partition(".")[0])
    for pattern, message in _REWORDINGS:
        if match := re.search(pattern, engine_text):
            word = match.groupdict().get("word", "")
            return errors.at_word(_tidied(match.expand(message)), text, word)
    # An unknown message is kept. Its first quoted word is probably the one at fault.
    quoted = re.search(r"'([^'(]+)['(]", engine_text)
    return errors.at_word(_tidied(engine_text), text, quoted[1] if quoted else "")


def _is_engines_fault(error: BaseException, engine_text: str, text: str) -> bool:
    """Return whether DataFusion has lost track of a plan of its own making."""
    if is_in_data(error) or any(re.search(pattern, engine_text) for pattern, _ in _REWORDINGS):
        return False
    if _OWN_PLAN.search(str(error)):
        return True
    if match := re.match(r"No field named (\S*?\"?([^\s.\"]+)\"?)\.(?: |$)", engine_text):
        # If the user never wrote the missing name, it was made up during planning.
        return match[2].lower() not in text.lower()
    return engine_text.startswith("No field named")


def _tidied(message: str) -> str:
    """Remove the parts of a message that only DataFusion's developers can use."""
    message = _DUMP.split(message)[0].partition("This issue was likely caused by a bug")[0]
    message = message.replace("This feature is not implemented: ", "not supported: ")
    # Leave the user's own values alone, which are in quotes.
    parts = re.split(r"((?<!\w)'[^']*')", message)
    for index in range(0, len(parts), 2):
        # `_table1` etc. are aliases that our translation has made up.
        parts[index] = re.sub(r"\b_table\d+\.", "", parts[index])
        for pattern, name in _TYPES.items():
            parts[index] = re.sub(rf"\b{pattern}(?!\w)", name, parts[index])
    message = "".join(parts).rstrip(" :,")
    return shortened(message, MESSAGE_CHARS_MAX)


def _syntax_error(engine_text: str, line: str | None, column: str | None, text: str) -> SqlError:
    """Return the error for a query that DataFusion's parser has rejected at `line` and `column`."""
    from grid.data.sql.language import parsing

    if parsing.parse(text):
        # Our own parser accepts the query, so DataFusion has rejected its translation. `line` and
        # `column` refer to that, so we search the user's text for the rejected word instead.
        word = engine_text.partition("found: ")[2]
        message = f"the syntax at or before {word} is not supported. Write that part another way"
        return errors.at_word(message, text, word)
    start = len(text.rstrip())
    if line and column:
        start = sum(len(each) + 1 for each in text.split("\n")[: int(line) - 1]) + int(column) - 1
    message = engine_text.replace("Expected:", "expected").replace("found: EOF", "found the end")
    message = _tidied(message.replace("found:", "found"))
    # DataFusion may have stumbled over valid syntax that it lacks, before the real mistake. So if
    # our own parser fails only after that word, its position is used.
    if (mistake_start := parsing.first_mistake(text)) > start + len(text[start:].partition(" ")[0]):
        start = mistake_start
        message = "this was not expected"
    end = start + len(re.split(r"\W", text[start:], maxsplit=1)[0])
    return errors.at(f"syntax error: {message}", text, start, end)


def _no_function(name: str) -> str:
    """Return the message for a call of an unknown function.

    It suggests another function only if `name` looks like a typing error. DataFusion suggests the
    most similar name, however different, and that function usually has another purpose.
    """
    from grid.data.sql.language.engine import builtin_functions
    from grid.data.sql.language.functions.calls import TEMPLATES, TRANSLATIONS

    function_names = {*builtin_functions(), *TEMPLATES, *TRANSLATIONS}
    if name in function_names:
        return f"{name} can't be used in this way. A window function needs OVER (…) after it"
    letters = "abcdefghijklmnopqrstuvwxyz_"
    # An edit deletes a letter, swaps two or inserts one. The first letter is taken to be right.
    one_edit_away = {
        variant
        for index in range(1, len(name) + 1)
        for head, tail in [(name[:index], name[index:])]
        for variant in (
            head + tail[1:],
            head + tail[1:2] + tail[:1] + tail[2:],
            *(head + letter + tail for letter in letters),
        )
    }
    suggestions = sorted(one_edit_away & function_names) if len(name) >= 4 else []
    return f"no function is named {name}" + (
        f". Did you mean {suggestions[0]}?"
        if suggestions
        else ". Use one of DataFusion's functions"
    )


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether `error` means that DataFusion or Python ran out of memory."""
    return isinstance(error, MemoryError) or bool(re.search(r"Resources ?[eE]xhausted", str(error)))


def is_in_data(error: BaseException) -> bool:
    """Return whether `error` comes from the data, as a division by zero does. Running the query
    with a different plan would then fail too.
    """
    return bool(
        re.search(
            r"Divide ?[bB]y ?[zZ]ero|Cast ?[eE]rror|Parser? ?[eE]rror|[oO]verflow|Parquet error"
            r"|too \w+ to store|regex parse error|Error parsing|Unsupported date_trunc"
            r"|value: SqlError\(",
            str(error),
        )
    )


def is_panic(error: BaseException) -> bool:
    """Return whether `error` reports a bug in DataFusion's Rust code. It is no `Exception`."""
    return type(error).__name__ == "PanicException"
