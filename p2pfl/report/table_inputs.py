"""Which of a model's inputs belong to which column of a table."""

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.table_terms import TableTerms
from p2pfl.tables.check import InputLayout


def places_of(terms: TableTerms) -> dict[str, NDArray[np.int64]]:
    """Return the positions of each column's inputs, as `InputLayout` orders them, by the column's name."""
    layout = InputLayout.of(terms)
    places = {name: [place] for place, name in enumerate(layout.numbers)}
    start = len(layout.numbers)
    for number, place in enumerate(layout.absent):
        places[layout.numbers[place]].append(start + number)
    start += len(layout.absent)
    for name in layout.categories:
        width = InputLayout.of(terms.model_copy(update={"columns": {name: terms.columns[name]}})).width
        places[name] = list(range(start, start + width))
        start += width
    return {name: np.array(places[name], np.int64) for name in terms.columns}
