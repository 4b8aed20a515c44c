"""Cuts the text of a formula or a filter into names, numbers, quoted values and signs."""

import math
import re

from p2pfl.core.errors import InvalidConfig

MAX_TEXT = 20_000
NUMBER_PATTERN = r"-?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d{1,2})?"
NAME_PATTERN = r"`[^`]{1,200}`|[^\W\d][\w.]*"
CALLS = ("log", "log1p", "sqrt", "C", "cut", "ns", "bs")
"""The functions that a formula can apply to a column."""

_TOKEN = re.compile(rf"""{NAME_PATTERN}|{NUMBER_PATTERN}|'[^']*'|"[^"]*"|[<>=!]=|\S""")
_END = ""
_INSTEAD = {
    "Surv": "write it alone before '~'",
    "cbind": "give events and non-events a row each, with the outcome 1 or 0, and their number as --weights",
    "poly": "write x + x^2, or ns(x, df = 3)",
    "cluster": "name the column with --cluster",
    "relevel": "give the values with --levels, the reference first",
    **dict.fromkeys(("rcs", "s", "pspline"), "write ns(x, df = 3)"),
    **dict.fromkeys(("offset", "strata"), "join it to the other terms by +"),
}
"""What to write for the functions that users of R bring along."""
_DERIVE = "to compute or combine values, make a derived column and name that"
_COMPUTATION = re.compile(rf"[-+*/^:%<>&|!(]|[<>=!]=|{NUMBER_PATTERN}")
_MAX_QUOTED = 40
"""An error quotes so many characters of a token."""


def tokens_of(text: str) -> list[str]:
    """Return the names, numbers, quoted values and signs of a text."""
    return _TOKEN.findall(text)


def column_text(name: str) -> str:
    """Return the name of a column as a formula or a filter has it."""
    return name if re.fullmatch(r"[^\W\d][\w.]*", name) else f"`{name}`"


def with_token_replaced(text: str, token: str, replacement: str) -> str:
    """Return a text with a replacement for each such token. Names that contain it stay as they are."""
    return _TOKEN.sub(lambda match: replacement if match[0] == token else match[0], text)


class Tokens:
    """The tokens of a text, read from left to right. A method that does not find what it reads raises `InvalidConfig`.

    Args:
        text: from another member.
        subject: what errors call the text, such as "the formula".
    """

    def __init__(self, text: str, subject: str) -> None:
        if len(text) > MAX_TEXT:
            raise InvalidConfig(f"{subject} has more than {MAX_TEXT:,} characters; shorten it")
        self._subject = subject
        self._tokens: list[str] = [*tokens_of(text), _END]
        self._at = 0

    def take(self, *wanted: str) -> bool:
        """Return whether these tokens come next, and if so, pass them."""
        if self._tokens[self._at : self._at + len(wanted)] != list(wanted):
            return False
        self._at += len(wanted)
        return True

    def expect(self, pattern: str, description: str) -> str:
        """Read a token that matches a regular expression. `description` says in an error what is needed."""
        token = self._tokens[self._at]
        if not re.fullmatch(pattern, token):
            instead = "its end" if token == _END else repr(token[:_MAX_QUOTED])
            problem = f"{self._subject} needs {description} where it has {instead}"
            raise InvalidConfig(f"{problem}; {_DERIVE}" if _COMPUTATION.fullmatch(token) else problem)
        self._at += 1
        return token

    def expect_end(self, separator: str) -> None:
        """Read the end of the text. If it goes on, an error says that the `separator` is needed."""
        self.expect(_END, separator)

    def column(self) -> str:
        """Read the name of a column."""
        name = self.expect(NAME_PATTERN, "a column (put unusual names between `backticks`)").strip("`")
        if self.take("("):
            advice = _INSTEAD.get(name, f"formulas know {', '.join(CALLS)} and offset; {_DERIVE}")
            raise InvalidConfig(f"{self._subject} cannot use {name[:_MAX_QUOTED]}(); {advice}")
        return name

    def number(self) -> float:
        """Read a finite number."""
        value = float(self.expect(NUMBER_PATTERN, "a number"))
        if not math.isfinite(value):
            raise InvalidConfig(f"{self._subject} has a number that is too large")
        return value
