"""Tells a member why ids may not have matched, from what members have said about their forms (`rows/id_forms.py`)."""

from p2pfl.vertical.alignment.matching import Size
from p2pfl.vertical.rows.id_forms import advice_for, shares_in, unmatched_forms
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.side import Side


def small_overlap_text(common: int, side: Side, people: People, sizes: dict[str, Size]) -> str:
    """Return how many people are common, and what the members' ids look like, which may be why they are so few."""
    shapes = {side.name: people.shape} | {name: size.shape for name, size in sizes.items()}
    described = "; ".join(f"{name} has {shape}" for name, shape in shapes.items())
    number = f"only {common:,}" if common else "no"
    return f"{number} ids are common to all ({described})"


def small_overlap_advice(people: People, sizes: dict[str, Size]) -> str:
    """Return what to do if few people are common."""
    for size in sizes.values():
        for ours, theirs in zip(shares_in(people.shape), shares_in(size.shape), strict=False):
            if forms := unmatched_forms(ours, theirs) | unmatched_forms(theirs, ours):
                return f"check that all chose the same kind of id; {advice_for(list(forms))}"
    return "check that all chose the same kind of id"


def unmatched_notes(side: Side, people: People, sizes: dict[str, Size]) -> list[str]:
    """Return notes on forms of ids that one member has, and another has not, or hardly.

    Such ids are lost to the job however many others match. Of its own ids, a member also sees the rare forms.
    """
    notes = []
    for other, size in sizes.items():
        columns = zip(people.forms, shares_in(people.shape), shares_in(size.shape), strict=False)
        for forms, told_to_other, told_by_other in columns:
            ours = unmatched_forms(forms, told_by_other)
            theirs = unmatched_forms(told_by_other, told_to_other)
            advice = advice_for([*ours, *theirs])
            if ours:
                notes.append(f"{_unmatched_text(side.name, ours, other, size.shape)}; {advice}")
            elif theirs:
                notes.append(f"{_unmatched_text(other, theirs, side.name, people.shape)}; {advice}")
    return notes


def _unmatched_text(owner: str, forms: dict[str, float], other: str, its_shape: str) -> str:
    described = ", ".join(f"{form}: {share * 100:.0f} %" for form, share in forms.items())
    return f"ids of {owner} ({described}) cannot match, as {other} ({its_shape}) has that form rarely or never"
