"""The rows on which a model is trained and measured. All members derive the same people, in the same order."""

from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.draws import Array
from p2pfl.vertical.ids import uniform_hashes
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
        is_logistic: whether the target has two classes; False at a partner.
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
        RoundFailed: nobody is held out, or the target does not vary among the people in training.
    """
    if len(places) > MAX_PEOPLE:  # Evenly spaced, so all members take the same people without a message.
        places = places[np.arange(MAX_PEOPLE) * len(places) // MAX_PEOPLE]
    is_held_out = np.zeros(len(places), bool)
    if terms.action == "train":
        ids = [people.ids[place] for place in places.tolist()]
        is_held_out = uniform_hashes(ids, terms.seed) < terms.held_out
        if not is_held_out.any():
            raise RoundFailed("nobody is held out; choose another --seed, or a larger share with --held-out")
    places = np.concatenate([places[~is_held_out], places[is_held_out]])
    rows, person = people.rows_of(places)
    y = np.empty(0) if people.y is None else people.y[rows]
    sample = Sample(
        x=people.x[:, rows],
        levels=levels_of(people.columns),
        y=y,
        is_logistic=bool(people.classes),
        person=person,
        places=places,
        training_people=int((~is_held_out).sum()),
    )
    if len(y) and np.ptp(y[sample.training]) == 0:
        raise RoundFailed(
            f"the target {terms.target!r} has one value among the people in training; nothing can be learned"
        )
    return sample
