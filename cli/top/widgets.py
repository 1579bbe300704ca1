"""The widgets of `grid top`. They take styled lines, so no text is ever read as markup."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from rich.style import Style as RichStyle
from rich.text import Text
from textual import events
from textual.app import ComposeResult
from textual.binding import Binding
from textual.containers import VerticalScroll
from textual.content import Content
from textual.message import Message
from textual.style import Style
from textual.widget import Widget
from textual.widgets import Static

from cli.display.text import Line, Lines, cell_len, clean, set_cell_size, table_of, unfolded
from cli.top.history import LEGEND, History
from cli.top.rows import Columns

WHEEL_ROWS: Final = 3


def as_text(lines: Iterable[Line]) -> Text:
    """Convert styled lines, without any control characters that they hold."""
    return Text("\n").join(
        Text.assemble(*[(clean(text), style.replace("title", "bold")) for text, style in line])
        for line in unfolded(lines)
    )


class Footer(Widget):
    """The keys that apply now. Textual's footer takes 50 ms to rebuild at each change of focus."""

    auto_links = False

    @property
    def link_style(self) -> RichStyle:
        """No style. An older Textual ignores `auto_links`, and would paint the keys light grey."""
        return RichStyle()

    def on_mount(self) -> None:
        self.screen.bindings_updated_signal.subscribe(self, lambda _: self.refresh())

    def render(self) -> Content:
        # The click actions must be in Textual's own styles. Textual before 6.3 fails to decode
        # those that a recent Rich has stored in a `Text`.
        line = Content("")
        for _, binding, *_ in self.screen.active_bindings.values():
            if binding.show:
                key = binding.key_display or binding.key
                entry = Content.assemble((key, "bold ansi_blue"), f" {binding.description} ")
                click = Style.from_meta({"@click": f"app.simulate_key({binding.key!r})"})
                line += entry.stylize(click)
        return line


class Pane(VerticalScroll):
    """Lines that wrap and scroll, below a title."""

    _lines: Lines = []

    def compose(self) -> ComposeResult:
        self.border_title = f" {self.id} "
        yield Static()

    def show(self, lines: Lines, follow: bool = False) -> None:
        """Replace the lines. With `follow`, stay at their end unless the user has scrolled up."""
        if lines == self._lines:
            return
        self._lines = lines
        if follow and self.is_vertical_scroll_end:
            self.scroll_end(animate=False)
        self.query_one(Static).update(as_text(lines))


class Graph(Widget):
    """The processor load of one machine, or of all."""

    BORDER_TITLE = LEGEND

    def __init__(self, history: History, peer: str) -> None:
        super().__init__()
        self._history = history
        self._peer = peer

    def render(self) -> Text:
        return as_text(self._history.graph(self._peer, *self.size))


class Table(Widget, can_focus=True):
    """A table with a cursor, which formats only its visible rows.

    Textual's `DataTable` measures every cell, which is too slow for thousands of changing rows.
    """

    BINDINGS = [
        ("enter", "screen.open", "open"),
        Binding("s", "next_sort"),
        # This entry only lists the key in the footer. The app passes each key to `edit_filter`
        # before it looks at the bindings, and "/" is handled there.
        Binding("slash", "move(0)", "filter", key_display="/"),
        Binding("S", "reverse"),
        Binding("up,k", "move(-1)"),
        Binding("down,j", "move(1)"),
        Binding("pageup", "page(-1)"),
        Binding("pagedown", "page(1)"),
        Binding("home,g", "page(-1_000_000)"),
        Binding("end,G", "page(1_000_000)"),
    ]

    class Moved(Message):
        """Another row may be under the cursor."""

    columns: Columns

    def __init__(self, title: str) -> None:
        super().__init__(id=title)
        self._filter = ""
        self._is_typing = False
        # The identities (see `Columns.identity`) of the rows that are shown with a "*".
        self.marked: set[object] = set()
        self.rows: list[Any] = []
        """The rows that match the filter, in the chosen order."""
        self._all: Sequence[Any] | None = None
        """The unfiltered rows, or None before the first `show`."""
        self._sort, self._is_reversed = "", False
        """`_sort` is the title of the column to sort by, or "" for the order given to `show`."""
        self._cursor = self._top = 0
        """The indexes in `rows` of the row under the cursor, and of the first visible row."""
        # The line of column titles as it was last drawn, in which `on_click` finds the column.
        self._titles: Line = []

    @property
    def current(self) -> Any:
        """The row under the cursor, or None."""
        return self.rows[self._cursor] if self.rows else None

    @property
    def marked_rows(self) -> list[Any]:
        """The marked rows that match the filter."""
        return [row for row in self.rows if self.columns.identity(row) in self.marked]

    def mark(self, identities: set[object]) -> None:
        """Mark the rows with these identities, and no others."""
        self.marked = identities
        self.action_move(0)

    @property
    def _room(self) -> int:
        """The number of rows that fit below the titles."""
        return max(self.size.height - 1, 1)

    def show(self, rows: Sequence[Any], columns: Columns) -> None:
        """Replace the rows. The cursor follows its row, unless it is on the first line."""
        self._all = rows
        self.columns = columns
        self._select(self.current if self._cursor else None)

    def _select(self, chosen: Any = None) -> None:
        """Filter and sort the rows, and put the cursor on `chosen` or else on the first row."""
        if self._all is None:
            return
        rows = [*self._all]
        identity = self.columns.identity
        if text := self._filter.lower():
            rows = [row for row in rows if text in self.columns.words(row).lower()]
        if self._sort:
            rows.sort(key=self.columns.sort_keys[self._sort])
        self.rows = rows[::-1] if self._is_reversed else rows
        if chosen is None:
            self._cursor = 0
        elif identity(chosen) in (identities := [*map(identity, self.rows)]):
            self._cursor = identities.index(identity(chosen))
        self.action_move(0)

    def action_move(self, rows: int) -> None:
        """Move the cursor by `rows`, and redraw. A move by 0 just brings the table up to date."""
        self._cursor = max(min(self._cursor + rows, len(self.rows) - 1), 0)
        title = f"{self.id} {self._cursor + bool(self.rows):,}/{len(self.rows):,}"
        if self.marked:
            title += f", {len(self.marked_rows):,} marked"
        if self._sort:
            title += f", sorted by {self._sort!r}"
        if self._is_reversed:
            title += ", reversed"
        if self._is_typing:
            title += f", filter: {self._filter}_ (enter keeps it, esc clears it)"
        elif self._filter:
            title += f", matching {self._filter!r}"
        self.border_title = Content(f" {clean(title)} ")
        self.post_message(self.Moved())
        self.refresh()

    def action_page(self, pages: int) -> None:
        self.action_move(pages * self._room)

    def action_next_sort(self) -> None:
        if self.rows:
            # Cycle from unsorted ("") through the columns, and back to unsorted.
            titles = ["", *self.columns.sort_keys, ""]
            self._sort_by(titles[titles.index(self._sort) + 1])

    def action_reverse(self) -> None:
        self._sort_by(self._sort)

    def _sort_by(self, title: str) -> None:
        """Sort by a column. Choosing the current column again reverses the order."""
        self._is_reversed = title == self._sort and not self._is_reversed
        self._sort = title
        self._select()

    def edit_filter(self, event: events.Key) -> bool:
        """Apply a key to the filter. Return False if the key has another meaning."""
        chosen = self.current
        if event.key == "escape" and (self._is_typing or self._filter):
            self._filter = ""
            self._is_typing = False
        elif event.key == ("enter" if self._is_typing else "slash"):
            self._is_typing = not self._is_typing
        elif self._is_typing and event.key == "backspace":
            self._filter = self._filter[:-1]
        elif self._is_typing and event.is_printable:
            self._filter = f"{self._filter}{event.character}"
            chosen = None
        else:
            return False
        self._select(chosen)
        return True

    def on_paste(self, event: events.Paste) -> None:
        self._filter += event.text.strip()
        self._select()

    def on_focus(self) -> None:
        self.action_move(0)

    def on_mouse_scroll_down(self) -> None:
        self.action_move(WHEEL_ROWS)

    def on_mouse_scroll_up(self) -> None:
        self.action_move(-WHEEL_ROWS)

    async def on_click(self, event: events.Click) -> None:
        """Sort by a title or move to a row. A double click opens the row."""
        row = event.y - 2  # The border and the titles come first.
        if row == -1:
            # The first character of each line is reserved for the mark.
            column_x = 1
            for text, _ in self._titles:
                if (
                    0 <= event.x - column_x < cell_len(text)
                    and text.strip() in self.columns.sort_keys
                ):
                    self._sort_by(text.strip())
                column_x += cell_len(text)
        elif 0 <= row < len(self.rows) - self._top:
            self.action_move(self._top + row - self._cursor)
            if event.chain == 2:
                await self.run_action("screen.open")

    def render(self) -> Text:
        if not self.rows:
            return Text("" if self._all is None else " none", "dim")
        width = self.size.width
        room = self._room
        # Scroll as little as possible, so that the cursor is visible and the table stays full.
        top = min(self._top, self._cursor, len(self.rows) - room)
        self._top = max(top, self._cursor - room + 1, 0)
        visible_rows = self.rows[self._top : self._top + room]
        self._titles, *body = table_of(self.columns.cells(visible_rows, width), width - 1)
        lines = [[(" ", ""), *self._titles]]
        for row, line in zip(visible_rows, body, strict=True):
            line.insert(0, ("*" if self.columns.identity(row) in self.marked else " ", "bold"))
            if row is self.current and self.has_focus:
                line = [(set_cell_size("".join(text for text, _ in line), width), "reverse")]
            lines.append(line)
        return as_text(lines)
