"""Drafts the terms of a vertical job for its proposer. `kind.py` calls `draft_vertical`.

In a vertical job, members have different columns about the same people. The proposer is the *label holder*, which has
the column to predict. Members find their common people by *tags*, which hide the ids. Tags are computed either on an
elliptic `curve`, or by oblivious `transfers`, which is faster for large tables.
"""

# ruff: noqa: PLC0415

import math
from functools import cache, partial

from p2pfl.core.settings import validate
from p2pfl.node.jobs.kind import Request, Values
from p2pfl.vertical import summary
from p2pfl.vertical.job.own_table import people_in
from p2pfl.vertical.terms import MAX_IDS, VerticalTerms

ROOM_FOR_IDS = 1.1
"""The label holder's table may grow by this factor between the proposal and the start."""


def draft_vertical(request: Request) -> tuple[str, Values]:
    """Return the title and the terms. The proposer's table is read only if a term depends on it."""
    from p2pfl.vertical.rows.persons import with_person

    # `id_parts` is the number of columns that make up an id. `most_ids` is provisional until the table is read.
    defaults = {"holder": request.home.config.name, "id_parts": max(1, len(request.options.id))}
    terms = validate(VerticalTerms, {"most_ids": MAX_IDS, **defaults, **request.values}, "the job")
    own_people = cache(partial(people_in, request.dataset, terms, request.options, is_holder=True))
    if "most_ids" not in request.values:
        terms = terms.model_copy(update={"most_ids": _most_ids_for(len(own_people().ids))})
    if terms.tags == "curve":  # Terms without `tags` mean the curve.
        terms = terms.model_copy(update={"tags": None})
    if terms.has_trees:
        terms = terms.model_copy(update={"needs_p2pfl_0_3": True})
    if terms.id_parts > 1 or request.options.person:  # Settle which columns of the id name a person.
        terms = with_person(terms, own_people(), request.options.person)
    return summary.title(terms), {"vertical": terms.model_dump(mode="json", exclude_none=True)}


def _most_ids_for(ids: int) -> int:
    """Return the limit to propose for a table of so many ids.

    All members of the consortium see it in the ledger, so it is rounded up to two digits, and tells no exact number.
    """
    room = math.ceil(ROOM_FOR_IDS * ids)
    unit: int = 10 ** max(len(str(room)) - 2, 0)
    return min(math.ceil(room / unit) * unit, MAX_IDS)
