"""Rewrites the program's messages for people who have no command line.

A message advises with options and commands, such as "widen --where". On the page, an option becomes the label of its
field. Advice that no field can follow is replaced by a pointer to the operator.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from functools import cache

from p2pfl.web import forms
from p2pfl.web.fields import Field
from p2pfl.web.language import around, reword, translate

ASK_OPERATOR = "whoever runs your peer can help"
OTHER_NAMES = {
    "member": "members", "id": "options.id", "consent": "options.consent", "option": "options.columns",
    "person": "options.person", "contributions": "with_contributions",
}  # fmt: skip
"""The keys of the fields whose option has another name."""

_OPTION_VALUE = r" [A-Z]{3,}\b| columns=A,B| more-steps| trees| transfers| [0-9a-f]{8}\b"
"""What messages write after an option: a placeholder such as COLUMN, a fixed value, or a job's id."""
_OPTION = re.compile(rf"(?<![A-Za-z0-9_-])--([a-z][a-z-]*)({_OPTION_VALUE})?")
"""An option's name and its value. The label of the field replaces both."""
_LIST = re.compile(r"--levels ([^;=]{1,200})=([\w.,-]*\w)")
"""The values of a column, which are either placeholders or meant to be typed."""
_REPEATED_LEVELS = re.compile(r"--levels(?: --levels)+")
_OF_THIS_MEMBER = re.compile(r"\b([Tt])his member's")
_COMMAND = re.compile(r"`p2pfl [^`]*`|\bp2pfl (?:jobs|data|predict|serve|ledger)\b")
_SEPARATOR = re.compile(r"([.;] |[。\N{FULLWIDTH SEMICOLON}])")


def for_people(language: str, message: str, verbatim: Collection[str] = (), fields: Sequence[Field] = ()) -> str:
    """Return a message of the program in this language, without options and commands. For `verbatim`, see `reword`.

    Options get the labels of `fields`, or else those of another form.
    """
    return around(
        message, verbatim, lambda text: _without_command_line(language, reword(language, text, verbatim), fields)
    )


def _without_command_line(language: str, message: str, fields: Sequence[Field]) -> str:
    translated = message.replace("`p2pfl serve` fetches", "your peer fetches")
    translated = _OF_THIS_MEMBER.sub(lambda found: "Your" if found[1] == "T" else "your", translated)
    # The parts are clauses and their separators in turn. The first clause says what is wrong, so it always stays.
    parts = _SEPARATOR.split(translated)
    text = _COMMAND.sub("p2pfl", parts[0])
    pointer = translate(language, ASK_OPERATOR)
    for separator, clause in zip(parts[1::2], parts[2::2], strict=True):
        if not _needs_command_line(clause):
            text += separator + clause
        elif pointer not in text:
            text += separator + pointer
    labels = _labels() | {field.key: field.label for field in fields}
    text = _REPEATED_LEVELS.sub("--levels", _LIST.sub(_as_typed, text))
    text = _with_choices_named(language, text, (*fields, *forms.all_fields()))
    return _OPTION.sub(lambda option: f"“{_label_of(option[1], labels, language)}”", text)


def _as_typed(found: re.Match[str]) -> str:
    """Return the option for a list of values, with the line that its field takes unless that has only placeholders."""
    column, values = found.groups()
    return "--levels" if values.startswith("A,B") else f"--levels ({column} = {values.replace(',', ', ')})"


def _with_choices_named(language: str, text: str, fields: Sequence[Field]) -> str:
    """Put the label of each choice, such as that of `--family linear`, before its option."""

    def named(found: re.Match[str]) -> str:
        option, value = found.groups()
        lists = (each.choices or {} for each in fields if each.kind == "choice" and each.key == _key_of(option))
        choice = next((choices[value] for choices in lists if value in choices), None)
        if choice is None:
            return found[0]
        return translate(language, "“{choice}” under {field}", choice=translate(language, choice), field=f"--{option}")

    return re.sub(r"--([a-z-]+) ([A-Za-z][A-Za-z-]*)", named, text)


def has_field(option: str) -> bool:
    """Return whether some form has a field for an option, which is written without its first two dashes."""
    return _key_of(option) in _labels()


def _needs_command_line(clause: str) -> bool:
    return _COMMAND.search(clause) is not None or not all(has_field(name) for name, _ in _OPTION.findall(clause))


def _label_of(option: str, labels: Mapping[str, str], language: str) -> str:
    return translate(language, labels[_key_of(option)]) if has_field(option) else option.replace("-", " ")


def _key_of(option: str) -> str:
    return OTHER_NAMES.get(option, option.replace("-", "_"))


@cache
def _labels() -> dict[str, str]:
    """Return the label of each key. If forms differ, the first counts."""
    labels = {"like": "Propose again"}
    for field in forms.all_fields():
        labels.setdefault(field.key, field.label)
    return labels
