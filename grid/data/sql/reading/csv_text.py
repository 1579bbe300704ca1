"""Turns the bytes of a CSV file into blocks of complete, well-formed rows in UTF-8.

Arrow's parser is fast but trusting. A quote at the start of a field opens a value that runs to the
next quote, wherever that is, so one stray quote silently swallows rows. Each block that has quotes
is therefore checked first, with Arrow's functions: a closing quote must end its field. Only a block
that fails this check is repaired, field by field, in Python.

There are two steps. `lines` decodes the file, and yields blocks that end at line ends. A quoted
value may span lines, so `rows` regroups those into blocks that end at row ends, and repairs them.
For example, `1,"a "b" c"` becomes `1,"a ""b"" c"`. Repairs are reported through `tell`.

In the regular expressions, D is the delimiter, Q the quote and E the escape (`Syntax.pattern`).
Three idioms recur:

    Q(?:[^Q]++|QQ)*+Q   a quoted value, in which QQ is a quote; `++` and `*+` never backtrack
    (?<![^D…])          the start of a field: after a delimiter, a line end or nothing at all
    (?=D|…)             the end of a field
"""

from __future__ import annotations

import codecs
import functools
import json
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from grid.api.extension import decoded
from grid.data.sql import readers
from grid.data.sql.arrow import pa, pc
from grid.data.sql.errors import shortened
from grid.data.sql.readers import CutInQuotes

ROW_BYTES_MAX = 16 << 20
"""The longest row, in UTF-8 and with its line end. A row is held in memory several times over, and
a quote that is never closed would otherwise make the rest of a file one row.
"""
PATTERNS_CACHED_MAX = 256
SHOWN_CHARS = 60
"""The length to which a cell or a row is shortened in a message."""
Tell = Callable[[str, bytes], None]
"""A function that is told the kind of each repair ("encoding", "escape" or "quote"), and the text
that needed it.
"""


class Syntax(NamedTuple):
    """The characters that structure a file. `quote` and `escape` are empty if there is none."""

    delim: str
    quote: str = '"'
    escape: str = ""

    @functools.lru_cache(PATTERNS_CACHED_MAX)  # noqa: B019
    def pattern(self, template: str) -> bytes:
        """Return a regular expression for Python or Arrow, with D, Q and E in `template` replaced
        by the delimiter, the quote and the escape character.
        """
        marks = {"D": self.delim, "Q": self.quote or '"', "E": self.escape or "\\"}
        return re.sub(
            "[DQE]",
            lambda found: "".join(rf"\x{byte:02x}" for byte in marks[found[0]].encode()),
            template,
        ).encode()

    def cut(self, rows: bytes) -> list[bytes]:
        """Split well-formed `rows` into single rows, each with its line end."""
        # A row consists of quoted values, which start a field and may span lines, of other text,
        # and of quotes in the middle of a field.
        row_text = (
            r"(?:(?<![^D\r\n])Q(?:[^Q]++|QQ)*+Q|[^\r\nQ]++|Q)++" if self.quote else r"[^\r\n]+"
        )
        return re.findall(self.pattern(rf"{row_text}(?:\r\n?|\n)?|\r\n?|\n"), rows)

    def fields(self, row: bytes) -> list[bytes]:
        """Return the values in one well-formed row."""
        row = row.rstrip(b"\r\n")
        quote = self.quote.encode()
        if not quote or quote not in row:
            return row.split(self.delim.encode())
        # A field is an optional quoted value, and then any text up to the delimiter.
        field = self.pattern(r"(?s)(?:Q((?:[^Q]++|QQ)*+)Q)?(.*?)D")
        found = re.findall(field, row + self.delim.encode())
        return [quoted.replace(quote * 2, quote) + bare for quoted, bare in found]


def shown(text: bytes | str) -> str:
    """Return the start of `text` in a form that is safe to print."""
    text = text[: SHOWN_CHARS * 4].decode(errors="replace") if isinstance(text, bytes) else text
    short = shortened(text, SHOWN_CHARS)
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in short)


def encoding_of(head: bytes, named: str = "") -> str:
    """Return the encoding of a file that begins with `head`, or "" if its lines must tell.

    UTF-16 and UTF-32 must be known before a file can be cut into lines. The encoding that the user
    has `named` wins, but "utf-16" and "utf-32" leave the byte order to the file.
    """
    found = json.detect_encoding(head)
    if named:
        return found if found.startswith(f"{codecs.lookup(named).name}-") else named
    return "" if found.startswith("utf-8") else found


def lines(
    data: Any, encoding: str, tell: Tell, size: int = 0, splits: bool = False
) -> Iterator[bytes]:
    """Yield the file `data` in UTF-8, in blocks of about `size` bytes that end at line ends.

    Without an `encoding`, lines that are not UTF-8 are read as Windows-1252. Raises ValueError if
    the file doesn't have the `encoding`, or if a line is too long. With `splits`, such a line is
    yielded in several blocks instead.
    """
    size = size or readers.BLOCK_BYTES
    block = data.read(max(size, 4))
    encoding = encoding_of(block, encoding)
    # UTF-16 that begins with a letter such as Щ, and has no byte order mark, may pass for UTF-8.
    if not encoding and re.match(rb"[^\r\n\0]*+[\r\n]?\0", block):
        raise _undecodable("UTF-8", block)
    decoder = codecs.getincrementaldecoder(encoding or "utf-8")()
    open_line = b""
    is_first = True
    # `open_line` is the unfinished last line, and the decoder may hold an unfinished character. At
    # the end of the file, one more round with an empty block flushes both.
    while block or open_line or decoder.getstate()[0]:
        is_last = not block
        try:
            block = decoder.decode(block, is_last).encode() if encoding else block
        except UnicodeError as error:
            near = error.object[max(0, error.start - 20) :] if hasattr(error, "start") else b""  # type: ignore[attr-defined]
            raise _undecodable(encoding, near) from None
        # Cut after the last line end, and keep what follows for the next round. If there is none,
        # `end` is 0 and the whole block is kept. A CR at the very end doesn't count, because it may
        # be the first half of a CRLF.
        end = block.rfind(b"\n") + 1 or block.rfind(b"\r", 0, -1) + 1
        if end or is_last:
            block, open_line = b"".join([open_line, memoryview(block)[:end]]), block[end:]
        else:
            block, open_line = b"", open_line + block
        if len(open_line) > ROW_BYTES_MAX:
            if not splits:
                raise _too_long(open_line)
            # Cut neither within a character of several bytes nor within a CRLF.
            end = len(open_line.rstrip(b"\r" + bytes(range(128, 256))))
            block = block + open_line[:end]
            open_line = open_line[end:]
        if block:
            block = block.removeprefix(codecs.BOM_UTF8) if is_first else block
            is_first = False
            yield block if encoding else _as_utf8(block, tell)
        block = b"" if is_last else data.read(size)


def _undecodable(encoding: str, near: bytes) -> ValueError:
    return ValueError(
        f"it is not {encoding} near '{shown(near)}'. If it is a text file, name its encoding with "
        "an option such as encoding = 'shift-jis' or encoding = 'utf-16-le'"
    )


def _as_utf8(block: bytes, tell: Tell) -> bytes:
    """Return `block` in UTF-8. Each line is decoded by itself, since files may have been joined."""

    def converted(line: bytes) -> bytes:
        try:
            text, encoding = decoded(line)
        except UnicodeError:
            raise _undecodable("UTF-8 or Windows-1252", line) from None
        if encoding != "utf-8":
            tell("encoding", re.sub(r"^[\0-~]*(?=[\0-~]{20})", "", text).strip().encode())
        return text.encode()

    try:
        if not block.isascii():
            # The cast only serves to raise an error if the block is not UTF-8.
            _as_array(block).cast("string")
    except ValueError:
        return b"".join(map(converted, block.splitlines(keepends=True)))
    return block


def _as_array(block: bytes) -> Any:
    """Return an Arrow array whose only value is `block`, without copying it."""
    ends = pa.array([0, len(block)], pa.int32()).buffers()[1]
    return pa.Array.from_buffers(pa.binary(), 1, [None, ends, pa.py_buffer(block)])


def _too_long(row: bytes) -> ValueError:
    return ValueError(
        f"a row is longer than the limit of {ROW_BYTES_MAX >> 20} MiB, or a quote in it is never "
        f"closed: {shown(row)}. Keep such values in Parquet"
    )


def without_comments(
    block: bytes, syntax: Syntax, mark: bytes, is_comment: Callable[[bytes], bool]
) -> bytes:
    """Remove the lines that begin with `mark`, outside quoted values, if `is_comment` agrees.

    `block` must begin at the start of a row. It need not be well-formed, since a comment may have
    any quotes.
    """
    # The search for one byte is by far the fastest, and spares most blocks the others.
    if not mark or mark not in block:
        return block
    if not (block.startswith(mark) or b"\n" + mark in block or b"\r" + mark in block):
        return block
    pattern = rb"(?<![^\r\n])(%b[^\r\n]*)(?:\r\n?|\n)?" % re.escape(mark)
    if syntax.quote:
        inside = r"(?:[^QE]++|QQ|E[\s\S])*+" if syntax.escape else r"(?:[^Q]++|QQ)*+"
        pattern += syntax.pattern(rf"|(?<![^D\r\n]) *Q{inside}(?:Q *(?![^D\r\n])|\Z)")
    return re.sub(
        pattern, lambda found: b"" if found[1] and is_comment(found[1]) else found[0], block
    )


def rows(
    blocks: Iterator[bytes],
    syntax: Syntax,
    tell: Tell,
    is_part: bool,
    uncommented: Callable[[bytes], bytes],
) -> Iterator[bytes]:
    """Regroup `blocks` of lines into blocks of well-formed rows. `uncommented` removes comments.

    Raises ValueError if a row is too long or a quote is never closed. `is_part` means that the
    blocks are only a part of a file. An open quote at their end then raises CutInQuotes, because
    the file may have been split within a value. `convert.py` then reads the file whole.
    """
    open_row = b""
    # `open_row` is the last row so far, if it ends within a quoted value that the next block may
    # close.
    for line_block in blocks:
        block, open_row = _complete_rows(uncommented(open_row + line_block), syntax, tell)
        if len(open_row) > ROW_BYTES_MAX:
            block = block + _despite_open_quote(open_row, syntax, tell)
            open_row = b""
        if (
            len(block) > ROW_BYTES_MAX
            and len(row := max(syntax.cut(block), key=len)) > ROW_BYTES_MAX
        ):
            raise _too_long(row)
        if block:
            yield block
    if open_row and is_part:
        raise CutInQuotes
    if open_row:
        yield _despite_open_quote(open_row, syntax, tell)


def _despite_open_quote(rest: bytes, syntax: Syntax, tell: Tell) -> bytes:
    """Return `rest`, which has a quote that is never closed, as well-formed rows.

    Most programs that write tab-separated files quote nothing, so there the quote is kept as a part
    of its value. Any other file was probably cut off, so ValueError is raised.
    """
    if syntax.delim == "\t":
        return repaired(rest, syntax, tell, is_last=True)[0]
    if len(rest) > ROW_BYTES_MAX:
        raise _too_long(rest)
    value = re.search(syntax.pattern(r"(?<![^D\r\n ])Q(?:[^Q]++|QQ)*+\Z"), rest)
    raise ValueError(
        f"a quote is never closed: {shown((value[0] if value else rest).splitlines()[0])}. If "
        "quotes are a part of the values, write read_csv(…, quote = '')"
    )


def _complete_rows(block: bytes, syntax: Syntax, tell: Tell) -> tuple[bytes, bytes]:
    """Split `block` into well-formed rows, and a last row that ends within a quoted value."""
    quote = syntax.quote.encode()
    if not quote or quote not in block:
        return block, b""
    # The fast checks know only delimiters of one byte, and no escape character.
    if len(syntax.delim.encode()) == 1 and not (syntax.escape and syntax.escape.encode() in block):
        if _is_well_formed(block, syntax):
            return block, b""
        # The block probably ends within a value of several lines. Go back to a line start with an
        # even number of quotes before it. If all is well up to there, only the tail needs the slow
        # repair.
        end = len(block)
        quote_count = block.count(quote)
        while quote_count % 2:
            start = block.rfind(b"\n", 0, block.rfind(quote, 0, end)) + 1
            end, quote_count = start, quote_count - block.count(quote, start, end)
        if _is_well_formed(block[:end], syntax):
            repaired_tail, open_row = repaired(block[end:], syntax, tell)
            return block[:end] + repaired_tail, open_row
    return repaired(block, syntax, tell)


def _is_well_formed(block: bytes, syntax: Syntax) -> bool:
    """Return whether `block` consists of complete rows that Arrow would parse correctly."""
    # A field is either quoted as a whole, or doesn't begin with a quote, even after spaces.
    field = r"(?:Q(?:[^Q]|QQ)*Q| *(?:[^QD\r\n ][^D\r\n]*)?)"
    rows_pattern = syntax.pattern(rf"\A(?:{field}[D\r\n])*{field}\z")
    return _has_standard_quotes(block, syntax) or matches(block, rows_pattern)


def _has_standard_quotes(block: bytes, syntax: Syntax) -> bool:
    """Return whether the quotes in `block` follow RFC 4180, by looking only at their neighbours.

    Such quotes open and close in turn. The byte before an opening quote and the byte after a
    closing one is a delimiter, a line end, or the other half of a doubled quote. This test is
    several times faster than a regular expression, but it rejects the harmless quote in `12" pipe`.
    """
    if not block.endswith((b"\n", b"\r")):
        return False
    codes = _byte_array(block)
    is_quote = positions(block, syntax.quote.encode())

    def neighbours(shifted: Any, mask: Any) -> bytes:
        selected = shifted.filter(mask)
        return bytes(selected.buffers()[1][: len(selected)])

    # `before` and `after` have one byte for each quote: the byte before it and the byte after it. A
    # quote at the start of the block follows the end of the previous line.
    before = b"\n" if is_quote[0].as_py() else b""
    before += neighbours(codes[:-1], is_quote[1:])
    after = neighbours(codes[1:], is_quote[:-1])
    allowed = f"{syntax.delim}{syntax.quote}\r\n".encode()
    # Quotes 0, 2, 4… open a value, and the others close one. `translate` deletes the allowed
    # neighbours, so none may remain.
    return len(after) % 2 == 0 and not (before[::2] + after[1::2]).translate(None, allowed)


def _byte_array(block: bytes) -> Any:
    return pa.Array.from_buffers(pa.uint8(), len(block), [None, pa.py_buffer(block)])


def positions(block: bytes, byte: bytes) -> Any:
    """Return an Arrow array that is true where `block` has `byte`.

    Counting its true values is several times faster than `bytes.count`.
    """
    return pc.equal(_byte_array(block), pa.scalar(byte[0], pa.uint8()))


def matches(block: bytes, pattern: bytes) -> bool:
    """Search `block` with Arrow's regular expressions, which take linear time."""
    return bool(pc.match_substring_regex(_as_array(block), pattern).true_count)


def repaired(
    block: bytes, syntax: Syntax, tell: Tell, is_last: bool = False
) -> tuple[bytes, bytes]:
    """Rewrite each field of `block` that begins with a quote in the standard form.

    Returns the complete rows, and the unchanged last row if a quoted value is still open at the end
    of the block. With `is_last`, such a quote is taken literally instead.

    One regular expression finds these fields. It has a named group for each form:

        standard   "a ""b"" c"     is kept
        escaped    the same, with the escape character before each inner quote
        unclosed   "a b            runs to the end of the block
        nested     "a "b" c"       has inner quotes that were not doubled
        stray      "a b,           is anything else, and its first quote is a part of the value
    """
    quote = syntax.quote.encode()
    if not quote:
        return block, b""
    field_end = r" *(?=D|[\r\n]|\Z)"
    standard = rf"Q(?P<standard>(?:[^Q]++|QQ)*+)Q{field_end}"
    escaped = rf"Q(?P<escaped>(?:[^QE]++|E.)*+)Q{field_end}"
    unclosed = r"(?P<unclosed>Q(?:[^QE]++|QQ|E.)*+\Z)" if syntax.escape else ""
    # The first form that matches wins. With a declared escape, the order is escaped, standard,
    # unclosed. Otherwise it is standard, unclosed, escaped: a backslash is then only a guess, and
    # the next block may yet complete a standard value.
    forms = [escaped, standard] if syntax.escape else [standard, escaped]
    if not is_last:
        forms.insert(2 if syntax.escape else 1, unclosed or r"(?P<unclosed>Q(?:[^Q]++|QQ)*+\Z)")
    forms += [
        rf"Q(?P<nested>(?:[^Q\n]*+Q[^\sQD][^Q\n]*+Q)+[^Q\n]*+)Q{field_end}",
        r"(?P<stray>Q.*?)" + field_end,
    ]
    field_start = r"(?s)(?:(?<![^\r\n])|(?<=D)) *"
    pieces: list[bytes] = []
    # `pieces` is the output for `block[:consumed]`. The current row begins at `block[row_start]`
    # and at `pieces[row_piece]`, so that an unclosed value can take back its whole row.
    consumed = row_start = row_piece = 0
    for match in re.finditer(syntax.pattern(f"{field_start}(?:{'|'.join(forms)})"), block):
        between = block[consumed : match.start()]
        if line_start := max(between.rfind(b"\n"), between.rfind(b"\r")) + 1:
            pieces.append(between[:line_start])
            row_start = consumed + line_start
            row_piece = len(pieces)
        form = match.lastgroup or ""
        if form == "unclosed":
            return b"".join(pieces[:row_piece]), block[row_start:]
        value = match[form]
        consumed = match.end()
        if form == "escaped":
            value = re.sub(syntax.pattern("E([QE])"), rb"\1", value)
        if form != "standard":
            tell("escape" if form == "escaped" else "quote", match[0])
            value = value.replace(quote, quote * 2)
        pieces += between[line_start:], quote, value, quote
    return b"".join([*pieces, block[consumed:]]), b""
