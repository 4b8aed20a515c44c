"""The terms of a survey, and its lists of values: a member's own, and the union of all members'.

The names of the lists come from the proposer, and the union's values from any member, so all of them are foreign text.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Annotated, Literal

from pydantic import Field, ValidationError, field_validator

from p2pfl.core.base_charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import MAX_CATEGORIES, MAX_COLUMNS, Lists, Text
from p2pfl.core.script_pack import ScriptTerms
from p2pfl.core.settings import Settings
from p2pfl.core.terms.series import Parameters, checked_parameters
from p2pfl.core.text import printable, size_text

VALUES_FILE = "values.json"
"""The union, in the folder of a survey that is done."""
SIZES = (256, 1024, 4096, 16_384, 65_536)
"""Powers of four, so that the proposer's choice shows little of its own values. The last fits `MAX_SHARED_NUMBERS`."""
USUAL_SIZE = 16_384
"""Its table has 2.8 MB."""
MAX_LISTS = 2 * MAX_COLUMNS
"""A column of `p2pfl.fit` has two."""
MAX_BYTES = 64_000_000
"""Of `VALUES_FILE`. The largest table and the longest names take less, also if JSON must escape all of them."""

Value = Annotated[int, Field(ge=-(2**63), lt=2**63)] | Text


class SurveyTerms(Settings):
    """What a survey asks for.

    Attributes:
        lists: the names of the script's lists whose values are collected.
        size: how many entries the table holds, for all lists together. A value takes one, and one more for each 24
            bytes beyond the first 20.
    """

    lists: Annotated[tuple[Text, ...], Field(strict=False, min_length=1, max_length=MAX_LISTS)]
    size: int = USUAL_SIZE

    @field_validator("lists")
    @classmethod
    def _check_names(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        if len(set(names)) < len(names):
            raise ValueError("a name occurs twice; remove one")
        return names

    @field_validator("size")
    @classmethod
    def _check_size(cls, size: int) -> int:
        if size not in SIZES:
            raise ValueError(f"choose one of {', '.join(map(str, SIZES))}")
        return size


class SurveyCharter(BaseCharter):
    """The charter of a survey. It has no model, and nothing else of the proposer's rows.

    Attributes:
        parameters: the trial's values of `--param`, without which its script may not start.
        script: names the script that the survey carries; None if each member brings its own.
    """

    survey: SurveyTerms
    parameters: Parameters = Field(default_factory=dict)
    script: ScriptTerms | None = None

    _check_parameters = field_validator("parameters", mode="before")(checked_parameters)


class _ValuesFile(Settings):
    format: Literal[1]
    lists: Annotated[dict[Text, Annotated[list[Value], Field(max_length=MAX_CATEGORIES)]], Field(max_length=MAX_LISTS)]
    salt: Text = ""


def lists_content(lists: Mapping[str, Iterable[Value]], salt: str = "") -> bytes:
    """Return the content of `VALUES_FILE`. It is ASCII, and does not depend on the order of names or values."""
    ordered = {name: sorted(set(values), key=_rank) for name, values in sorted(lists.items())}
    return json.dumps({"format": 1, "lists": ordered} | ({"salt": salt} if salt else {}), indent=1).encode() + b"\n"


def _rank(value: Value) -> tuple[bool, Value]:
    return isinstance(value, str), value


def parse_lists(content: bytes, where: str) -> Lists:
    """Undo `lists_content`, also behind a byte order mark. Raises `InvalidConfig` for other content, or too much."""
    if len(content) > MAX_BYTES:
        raise InvalidConfig(f"{where}: a survey's values may have {size_text(MAX_BYTES)}")
    try:
        return _ValuesFile.model_validate_json(content.decode("utf-8-sig")).lists
    except UnicodeDecodeError:
        raise InvalidConfig(f"{where}: is not UTF-8 text; save it as UTF-8, and not as UTF-16 or a code page") from None
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        fault = printable(f"{'.'.join(map(str, first['loc'])):.100}: {first['msg']:.200}")
        raise InvalidConfig(f"{where}: has no valid values of a survey ({fault})") from None
