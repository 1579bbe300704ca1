"""The text of a short code: a public number that selects the machine, and three secret words.

A user types a code such as "4821-apple-tiger-wagon" in place of a long invite. The words are the
password for a key exchange, which allows a single guess (see `exchange.py`).
"""

from __future__ import annotations

import difflib
import re
import secrets
from dataclasses import dataclass, field
from typing import Final

from grid.transport.codes.words import WORDS

NUMBERS: Final = range(1000, 10_000)
"""The numbers of codes. There are enough that two machines on one network rarely pick the same."""
WORDS_PER_CODE: Final = 3
"""With three words, the one guess that a code allows is right once in 200 million times."""
CODE_LIFETIME_S: Final = 600.0
"""The longest life of a code. It is enough to walk to the other machine and type."""
CODE_CHARS_MAX: Final = 80
"""Longer text is not taken for a code. Every invite is longer than this."""
_FORM: Final = "a code has four digits and three words, like 4821-apple-tiger-wagon"


class MistypedCode(ValueError):
    """The text is not a code. The message is one line that is shown to the user."""


@dataclass(frozen=True)
class ShortCode:
    """A short code. Its `repr` omits the words, because a repr can end up in a log."""

    number: int
    words: tuple[str, ...] = field(repr=False)

    @classmethod
    def generate(cls) -> ShortCode:
        """Return a random code. The number is drawn separately, so it says nothing of the words."""
        words = tuple(secrets.choice(WORDS) for _ in range(WORDS_PER_CODE))
        return cls(secrets.choice(NUMBERS), words)

    @classmethod
    def parse(cls, text: str) -> ShortCode:
        """Parse `text`, in any case and with spaces or hyphens. Raises MistypedCode."""
        parts = _parts(text)
        if len(parts) != 1 + WORDS_PER_CODE or not re.fullmatch("[1-9][0-9]{3}", parts[0]):
            raise MistypedCode(_FORM)
        for word in parts[1:]:
            if word not in WORDS:
                similar_words = difflib.get_close_matches(word, WORDS, 1)
                suggestion = f" (did you mean {similar_words[0]!r}?)" if similar_words else ""
                raise MistypedCode(f"no code has the word {word!r}{suggestion}")
        return cls(int(parts[0]), tuple(parts[1:]))

    @property
    def text(self) -> str:
        """The code as `grid invite --short` prints it."""
        return "-".join((str(self.number), *self.words))


def resembles_code(text: str) -> bool:
    """Return whether the user meant `text` as a code, and not as an invite."""
    return any(part[0].isdigit() or part in WORDS for part in _parts(text)[:1])


def _parts(text: str) -> list[str]:
    return re.findall(r"[^\s-]+", text.lower()) if len(text) <= CODE_CHARS_MAX else []
