"""Finds the family of a regression that fits an outcome, if the chosen one cannot take its values."""

import math
from collections.abc import Sequence

from p2pfl.core.errors import InvalidConfig
from p2pfl.studies.column_names import MAX_LEVELS
from p2pfl.studies.rows import OUTCOME, first_few, numeral

MOST_GRADES = 10
"""Numbers with more different values are taken for amounts. This only decides which family an error advises."""


def verify_family(
    family: str, name: str, values: Sequence[str], *, positive: str, has_multinomial: bool = True
) -> None:
    """Raise `InvalidConfig` with the family to take, if this one cannot fit an outcome with these distinct values.

    Args:
        family: the chosen one.
        name: the outcome's column.
        values: those in one member's table.
        positive: the value that was named as the event, if any.
        has_multinomial: whether the study offers that family.
    """
    numerals = sum(not math.isnan(numeral(value)) for value in values)
    is_text = numerals <= len(values) / 2  # A few words among numbers are faults of cells, which the reader names.
    has_too_many = len(values) > MAX_LEVELS
    if family == "logistic":
        fits = len(values) <= 2 or (bool(positive) and not has_too_many)
    elif family in ("multinomial", "ordinal"):
        fits = not has_too_many
    else:
        fits = not is_text
    if fits:
        return
    if is_text and has_too_many:
        problem = f"the outcome {name!r} has {len(values):,} different values"
        raise InvalidConfig(problem, advice="choose one with classes", settings=OUTCOME, column=name)
    if not is_text and len(values) > MOST_GRADES:
        raise InvalidConfig(f"the outcome {name!r} is a number; choose --family linear", settings=("family",))
    advice = "choose --family logistic"
    if len(values) > 2:
        advice = (
            "name the event with --positive"
            if family == "logistic"
            else f"{advice}, and name the event with --positive"
        )
        if has_multinomial:
            advice = f"choose --family multinomial; or, for one class against the others, {advice}"
    problem = f"the outcome {name!r} has the classes {first_few(sorted(values), 5)}"
    is_of_family = has_multinomial or family != "logistic"
    raise InvalidConfig(problem, advice=advice, settings=("family",) if is_of_family else OUTCOME)
