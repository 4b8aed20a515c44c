"""The base class of *noisy* studies, which are differentially private: it chooses the rows, and runs the study.

A study computes statistics from sums over all members' rows. Its *terms* are its options, such as a formula. A noisy
study has the same terms as an exact one, plus `epsilon`. It uses neither `Study.prepare` nor `Study.run`, because these
send exact counts, and refuse some tables. Instead it gives a vector for each row to the `Gate`, which adds them up and
adds noise.

The guarantee holds only if a row affects nothing but its own vectors. So a noisy study never raises an error because of
a row, and never computes a row's vector from other rows.
"""

from abc import ABC, abstractmethod
from dataclasses import replace
from typing import ClassVar

import numpy as np

from p2pfl.core.errors import InvalidConfig, OutOfTurn
from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import Answer
from p2pfl.studies.expressions.filters import matches, parse_filter
from p2pfl.studies.levels import Schema
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.rows import Column, Rows
from p2pfl.studies.study import MAX_GROUPS, Study

NOBODY = -1
"""In `persons`, marks a row whose person is unknown, because its id is empty. Such a row takes no part."""
_ALWAYS_OFFERED = ("epsilon", "where", "levels", "complete", "min_rows", "colluders", "open_sums")
_INSTEAD = {
    "weights": "if they are counts, give each person a row in their place. Otherwise: remove --epsilon",
    "propensity": "adjust for its columns in a regression, or remove --epsilon",
    "member_intercepts": "in its place, add a term for a column that names the member",
    "start": "remove --epsilon",
}
"""The advice for options without which the answer would be wrong."""
_WHY_NOT = {
    "by": ", because each group needs a study of its own (choose one with --where)",
    "weights": ", because a row's weight has no bound",
    "propensity": ", because its weights have no bound, and its model has no noise",
}


class NoisyStudy[Terms: Study](ABC):
    """How one kind of study is computed with noise. A new one is a subclass, and a line in `catalog.py`.

    Attributes:
        reveals: what every member learns from it, for the proposal.
        offered: the options that work with noise, beside `_ALWAYS_OFFERED`. All others must keep their defaults.

    Raises:
        InvalidConfig: the terms have an option that is not offered.
    """

    reveals: ClassVar[str]
    offered: ClassVar[tuple[str, ...]]

    def __init__(self, terms: Terms) -> None:
        if terms.epsilon is None:
            raise InvalidConfig(f"{terms.kind} with noise needs an epsilon; add --epsilon")
        self.terms = terms
        self.epsilon = terms.epsilon
        for name, field in type(terms).model_fields.items():
            is_default = getattr(terms, name) == field.get_default(call_default_factory=True)
            if not is_default and name not in (*_ALWAYS_OFFERED, *self.offered):
                advice = _INSTEAD.get(name, "remove it")
                option = f"--{name.replace('_', '-')}"
                raise InvalidConfig(
                    f"{terms.kind} has no {option} with noise{self.why_not(name)}; {advice}", settings=(name,)
                )

    def why_not(self, term: str) -> str:
        """Return why a term is not offered, as ", because ..."; empty if there is no more to say."""
        return _WHY_NOT.get(term, "")

    def verify(self, columns: Schema) -> None:
        """Raise `InvalidConfig` if the terms do not fit these columns."""

    def is_usable(self, rows: Rows) -> Array | bool:  # noqa: ARG002
        """Return which rows the study can use, bool [rows], each judged by itself. True stands for all."""
        return True

    @abstractmethod
    def compute(self, gate: Gate, rows: Rows) -> Sums[Answer]:
        """Return the answer. `rows` has all rows of the file, maybe none; the gate drops those that take no part."""

    def verify_terms(self, columns: Schema) -> None:
        """Check all that can be wrong with the terms, without any row. After this, no table makes the study fail."""
        if self.terms.by and len(columns[self.terms.by].values or ()) > MAX_GROUPS:
            raise InvalidConfig(
                f"column {self.terms.by!r} has more than {MAX_GROUPS} values; list fewer", settings=("by",)
            )
        self.verify(columns)
        # A trial on an empty table raises the errors of the filter.
        empty_table = {name: Column(name, np.zeros(0), terms) for name, terms in columns.items()}
        self.takes_part(empty_table, None)

    def takes_part(self, rows: Rows, persons: Array | None) -> Array:
        """Return which rows take part, bool [rows]: of each person, the first usable row that meets the filter.

        Args:
            rows: all rows of the file.
            persons: int64 [rows], equal for the rows of one person, or `NOBODY`. None if each row is a person.
        """
        with np.errstate(all="ignore"):
            is_eligible = matches(parse_filter(self.terms.where), rows, is_strict=False) & self.is_usable(rows)
        for name in self.terms.all_needs().complete:
            is_eligible &= ~np.isnan(rows[name].values)
        if persons is None:
            return np.asarray(is_eligible)
        eligible = np.flatnonzero(is_eligible & (persons != NOBODY))
        _, firsts = np.unique(persons[eligible], return_index=True)
        takes_part = np.zeros(len(persons), bool)
        takes_part[eligible[firsts]] = True
        return takes_part

    def run(self, gate: Gate, rows: Rows) -> Sums[Answer]:
        """Run `compute`, and return its answer with a title and a note on the noise.

        `compute` is a generator: it yields a request for each sum, and is sent the total of all members. This method
        passes both on as `yield from` would, but first checks that each request comes from the gate.

        Raises:
            NoAnswer: the noisy totals give none.
            OutOfTurn: the study has asked for a sum without the gate, which is a bug. That sum is not sent.
        """
        steps = self.compute(gate, rows)
        total = None
        while True:
            try:
                with np.errstate(all="ignore"):  # A warning of numpy would reveal something about a row.
                    request = next(steps) if total is None else steps.send(total)
            except StopIteration as end:
                answer: Answer = end.value
                break
            if request is not gate.request:
                raise OutOfTurn(f"the noisy study {self.terms.kind} has asked for a sum without noise")
            total = yield request
        note = f"Each sum has noise, for epsilon {self.epsilon:g}. A person gives at most one row."
        return replace(answer, title=self.terms.title(), notes=[*answer.notes, note])
