"""Finds the field of a form that an error is about, and puts the error into the form's words.

The place that raises an error names its `settings` and its `column`; see `P2pflError`. The first of these decides:

1. a field that is filled in, and has one of the settings;
2. a field in which the column was chosen;
3. an empty field with one of the settings, or the field that stands for one.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from p2pfl.core.errors import P2pflError
from p2pfl.studies.expressions.tokens import tokens_of
from p2pfl.web import forms
from p2pfl.web.advice import for_people
from p2pfl.web.fields import Field, Filled
from p2pfl.web.keyboard import with_plain_signs
from p2pfl.web.language import translate

_STANDS_FOR = {"formula": forms.INPUTS.key, "contributions": forms.CONTRIBUTIONS[0].key}
"""The field for a setting that the page makes from others."""


class FormError(NamedTuple):
    """An error as a form shows it.

    Attributes:
        key: the field to mark; empty if the error is about none.
        text: the message there, in the page's language.
        summary: the message for the top of the page, which names that field.
    """

    key: str
    text: str
    summary: str


def placed(
    language: str, verbatim: Collection[str], error: P2pflError | None, fields: Sequence[Field], filled: Filled
) -> FormError:
    """Return an error with its place in a form that has these fields, and was sent with these values."""
    if error is None:
        return FormError("", "", "")
    fields = (*fields, forms.DATASET) if fields else ()
    field = _field_at_fault(error, fields, filled)
    if field is None:
        text = for_people(language, str(error), verbatim, fields)
        return FormError("", text, text)
    text = for_people(language, error.brief, verbatim, fields)
    label = translate(language, field.label)
    summary = text if text.startswith(f"“{label}”") else translate(language, "{label}: {text}", label=label, text=text)
    return FormError(field.key, text, summary)


def _field_at_fault(error: P2pflError, fields: Sequence[Field], filled: Filled) -> Field | None:
    named = _fields_of(error.settings, fields)
    standing_in = _fields_of([_STANDS_FOR.get(key, key) for key in error.settings], fields)
    is_filled = (field for field in named if filled.get(field.key))
    has_column = (field for field in fields if error.column in _columns_in(field, filled))
    return next(iter((*is_filled, *has_column, *standing_in)), None)


def _fields_of(settings: Sequence[str], fields: Sequence[Field]) -> list[Field]:
    """Return the fields of these settings. Code that checks one table of settings names a key without that table."""
    return [field for key in settings for field in fields if key in (field.key, field.key.rpartition(".")[2])]


def _columns_in(field: Field, filled: Filled) -> Collection[str]:
    """Return the texts in a field that may be columns."""
    given = filled.get(field.key, ())
    if field.kind in ("column", "columns", "ordered"):
        return given
    if field.key in (forms.WHERE.key, forms.FORMULA.key, "held_out_from"):
        return {token.strip("`") for text in given for token in tokens_of(with_plain_signs(text))} - {""}
    return ()
