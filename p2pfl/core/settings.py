"""How settings files are read: strictly, with errors that say what to change.

Unknown keys and wrong types are errors. Every error is one line that names the file and the key.
"""

import copy
import re
import shlex
import tomllib
import unicodedata
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from pydantic import BaseModel, ConfigDict, ValidationError

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable


class Settings(BaseModel):
    """A table of settings. It cannot be changed, and unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


class WrongSetting(ValueError):
    """What a validator of several keys raises, to name those at fault. For the attributes, see `P2pflError`."""

    def __init__(self, message: str, *settings: str, brief: str = "") -> None:
        super().__init__(message)
        self.settings, self.brief = settings, brief or message


_IN_BRIEF = {
    "less_than_equal": "must be at most {le:.15g}",
    "greater_than_equal": "must be at least {ge:.15g}",
    "less_than": "must be below {lt:.15g}",
    "greater_than": "must be above {gt:.15g}",
    "float_parsing": "write numbers, with commas between them",
    "too_short": "choose at least {min_length}",
    "too_long": "choose at most {max_length}",
    "string_too_long": "may have at most {max_length} characters",
    "missing": "fill this in",
}
"""By the type of pydantic's error: what a form says at the field."""
_QUOTED_FORMS = {
    "int_type": re.compile(r"[+-]?(?:0|[1-9][0-9]{0,17})"),
    "float_type": re.compile(r"[+-]?(?:0|[1-9][0-9]{0,17})(?:\.[0-9]{1,30})?(?:[eE][+-]?[0-9]{1,3})?"),
    "bool_type": re.compile("true|false"),
}
"""By the type of pydantic's error: the texts that would be right in TOML without their quotes."""


def parse_toml(text: str, where: str) -> dict[str, Any]:
    """Parse TOML. Errors name the file `where`.

    Raises:
        InvalidConfig: the text is not valid TOML; the message has the line.
    """
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        with suppress(tomllib.TOMLDecodeError, RecursionError):
            return tomllib.loads(_without_copied_marks(text))
        if where.lower().endswith(".py"):
            raise InvalidConfig(
                f"{where}: is a Python file, not TOML; for a training script, use: p2pfl run {shlex.quote(where)}"
            ) from error
        raise InvalidConfig(f"{where}: not valid TOML: {error}") from error
    except RecursionError as error:
        raise InvalidConfig(f"{where}: tables or lists are nested too deeply") from error


def _without_copied_marks(text: str) -> str:
    """Return a text without what comes along when it is copied from a page or a chat.

    Lines with a code fence (```) are emptied, so line numbers stay. No-break spaces become plain ones, but only before
    the first quote of a line, so that quoted texts stay as they are.
    """
    text = re.sub(r"^[ \t]*```\w*[ \t]*$", "", text, flags=re.MULTILINE)
    return re.sub(r"^[^\"'\n]*", lambda unquoted: unquoted[0].replace("\xa0", " "), text, flags=re.MULTILINE)


def merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings with others laid over them, table by table."""
    result = dict(below)
    for key, value in above.items():
        are_both_tables = isinstance(value, Mapping) and isinstance(below.get(key), Mapping)
        result[key] = merged(below[key], value) if are_both_tables else value
    return result


def without_none(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings without the keys whose value is None, in all tables. These then have their defaults."""
    given = {key: value for key, value in values.items() if value is not None}
    return {key: without_none(value) if isinstance(value, Mapping) else value for key, value in given.items()}


def settings_from(changes: Iterable[str], option: str = "--set") -> dict[str, Any]:
    """Return the tables that texts such as `training.rounds=20` give. A word without quotes is text.

    Raises:
        InvalidConfig: a text has no key or no `=`.
    """
    settings: dict[str, Any] = {}
    for change in changes:
        key, equals, text = change.partition("=")
        parts = key.strip().split(".")
        if not equals or not all(parts):
            raise InvalidConfig(f"{option} {change}: write KEY=VALUE, e.g. training.rounds=20")
        value: Any = text
        with suppress(tomllib.TOMLDecodeError, RecursionError):
            value = tomllib.loads(f"value = {text}")["value"]
        for part in reversed(parts):
            value = {part: value}
        settings = merged(settings, value)
    return settings


def validate[Model: BaseModel](kind: type[Model], values: object, where: str) -> Model:
    """Return `values` as an object of `kind`.

    Args:
        kind: the class of settings.
        values: the tables that TOML gave.
        where: the file's name, for errors.

    Raises:
        InvalidConfig: a value is wrong. The message describes the first error as `file: key: what`, and says how many
            more there are.
    """
    try:
        return kind.model_validate(values)
    except ValidationError as error:
        if (mended := _as_meant(values, error)) is not None:
            return validate(kind, mended, where)
        first, *more = error.errors(include_url=False)
        key = ".".join(str(part) for part in first["loc"])
        others = f" (and {len(more)} more)" if more else ""
        # The text may quote a file that somebody sent.
        text = printable(f"{key}: {_explain(kind, first)}" if key else _explain(kind, first))
        raise refusal(kind, first, f"{where}: {text}{others}") from error


def refusal(kind: type[BaseModel], fault: Any, message: str) -> InvalidConfig:
    """Return an error with this message, about the setting of `kind` in which pydantic has found the fault."""
    context = fault.get("ctx", {})
    if isinstance(wrong := context.get("error"), WrongSetting):
        return InvalidConfig(message, settings=wrong.settings, brief=printable(wrong.brief))
    key = ".".join(_followed(kind, fault["loc"])[0])
    brief = _IN_BRIEF[fault["type"]].format(**context) if fault["type"] in _IN_BRIEF else _explain(kind, fault)
    return InvalidConfig(message, settings=(key,) if key else (), brief=printable(brief))


def _as_meant(values: object, error: ValidationError) -> object | None:
    """Return a copy of the values in which slips with only one meaning are mended; None if there are none left.

    These are numbers and true or false in quotes, as in `rounds = "60"`, and words in the wrong case, as in `INFO`.
    """
    faults = error.errors(include_url=False)
    meant = [(fault["loc"], value) for fault in faults if (value := _meant(fault)) is not None]
    if not meant:
        return None
    mended = copy.deepcopy(values)
    for path, value in meant:
        table: Any = mended
        try:
            for part in path[:-1]:
                table = table[part]
            key = path[-1]
            if table[key] == value:  # nothing would change, and `validate` would try for ever
                return None
            table[key] = value
        except KeyError, IndexError, TypeError:  # The path has the name of a union's alternative, which is no key.
            return None
    return mended


def _meant(error: Any) -> int | float | bool | str | None:
    """Return the value that was meant by the text that one of pydantic's errors refuses; None if that is unclear."""
    given = error.get("input")
    if not isinstance(given, str):
        return None
    if error["type"] == "literal_error":
        # The error lists what is allowed as words in quotes, or as numbers.
        allowed: dict[str, int | str] = {}
        for word, number in re.findall(r"'([^']*)'|(\d+)", error["ctx"]["expected"]):
            if word:
                allowed[word] = word
            else:
                allowed[number] = int(number)
        plain = unicodedata.normalize("NFKC", given).strip().removesuffix(".").lower()
        return allowed.get(plain)
    pattern = _QUOTED_FORMS.get(error["type"])
    if pattern is None or not pattern.fullmatch(given):
        return None
    value: int | float | bool = tomllib.loads(f"value = {given}")["value"]
    return value


def _explain(kind: type[BaseModel], error: Any) -> str:
    given = repr(error.get("input"))
    given = given if len(given) <= 40 else given[:37] + "..."
    match error["type"]:
        case "extra_forbidden":
            known = ", ".join(_keys(kind, error["loc"][:-1])) or "none"
            return f"unknown key; the known keys here are {known}; for a key of a newer release, upgrade p2pfl"
        case "missing":
            return "missing; add it"
        case "value_error":
            return str(error["ctx"]["error"])
        case _:
            # The classes have tuples, but TOML has only lists.
            return f"{_lower_first(error['msg'].replace('Tuple', 'List').replace('tuple', 'list'))}, got {given}"


def _lower_first(text: str) -> str:
    return text[:1].lower() + text[1:]


def _keys(kind: type[BaseModel], path: tuple[str | int, ...]) -> list[str]:
    """Return the keys of the table at `path` inside `kind`."""
    return [field.alias or name for name, field in _followed(kind, path)[1].model_fields.items()]


def _followed(kind: type[BaseModel], path: tuple[str | int, ...]) -> tuple[list[str], type[BaseModel]]:
    """Return the parts of a path inside `kind` that are settings, and the last table that they lead to."""
    current: type[BaseModel] = kind
    keys = []
    for part in path:
        if part not in current.model_fields:  # an index of a list, or a key of a dict
            continue
        keys.append(str(part))
        annotation = current.model_fields[part].annotation
        # The next table's class is the field's type, or an argument of it, as in `Table | None` or `tuple[Table, ...]`.
        inner = [annotation, *getattr(annotation, "__args__", ())]
        current = next((item for item in inner if isinstance(item, type) and issubclass(item, BaseModel)), current)
    return keys, current
