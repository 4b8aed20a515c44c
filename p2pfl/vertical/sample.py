"""The rows on which a model is trained and measured. All members derive the same people, in the same order."""

from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.draws import Array
from p2pfl.vertical.ids import lots
from p2pfl.vertical.people import People, levels_of
from p2pfl.vertical.terms import VerticalTerms

MAX_PEOPLE = 1_000_000
"""Of more people, a sample is used: the precision of the encrypted product falls with their number."""


@dataclass(frozen=True)
class Sample:
    """Rows, sorted by person: first those of the people in training, then those of the held-out people.

    Attributes:
        x: as in `People`.
        levels: each column's number of levels; 0 for a number.
        y: the target; empty at a partner.
        person: each row's person, numbered from 0.
        places: each person's place in `People.ids`.
        training_people: how many people come first.
    """

    x: Array
    levels: list[int]
    y: Array
    is_logistic: bool
    person: Array
    places: Array
    training_people: int

    @property
    def people(self) -> int:
        """The number of people."""
        return len(self.places)

    @property
    def training(self) -> slice:
        """The rows in training."""
        return slice(0, int(np.searchsorted(self.person, self.training_people)))

    @property
    def held_out(self) -> slice:
        """The other rows."""
        return slice(self.training.stop, None)


def sample_of(people: People, places: Array, terms: VerticalTerms) -> Sample:
    """Return the rows of the people at the ascending `places` in `people.ids`. Transfer holds nobody out.

    Raises:
        RoundFailed: the rows are too few, or their target does not vary.
    """
    if len(places) > MAX_PEOPLE:
        places = places[np.arange(MAX_PEOPLE) * len(places) // MAX_PEOPLE]
    is_held = np.zeros(len(places), bool)
    if terms.action == "train":
        is_held = lots([people.ids[at] for at in places.tolist()], terms.seed) < terms.held_out
        if not is_held.any():
            raise RoundFailed("nobody is held out; choose another --seed, or a larger share with --held-out")
    places = places[np.argsort(is_held, kind="stable")]
    rows, person = people.rows_of(places)
    y = np.empty(0) if people.y is None else people.y[rows]
    levels, training = levels_of(people.columns), int((~is_held).sum())
    sample = Sample(people.x[:, rows], levels, y, bool(people.classes), person, places, training)
    if len(y) and np.ptp(y[sample.training]) == 0:
        raise RoundFailed(
            f"the target {terms.target!r} has one value among the people in training; nothing can be learned"
        )
    return sample
