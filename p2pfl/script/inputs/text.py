"""Text: `HashingVectorizer` needs no list of words, and `TfidfTransformer` gets summed document frequencies."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from p2pfl.core.inputs import FEW_ROWS, Part
from p2pfl.script.inputs.steps import Branch, refused
from p2pfl.script.inputs.table import naming_failure

_BLOCK_ROWS = 10_000
"""So many documents are hashed at a time, which bounds the memory."""


def tally_text(branch: Branch, documents: Any) -> dict[Part, NDArray[Any]]:
    """Return the number of documents, and how many of them have each hashed word. A few documents add nothing."""
    if not branch.summed:
        return {}
    rows = documents.shape[0]
    frequencies = np.zeros(_width(branch, documents), np.int64)
    if rows < FEW_ROWS:
        return {"documents": np.zeros(1, np.int64), "frequencies": frequencies}
    for first in range(0, rows, _BLOCK_ROWS):
        counts = _counts(branch, documents[first : first + _BLOCK_ROWS])
        frequencies += np.bincount(counts.indices, minlength=len(frequencies))
    return {"documents": np.array([rows]), "frequencies": frequencies}


def fit_text(branch: Branch, totals: Mapping[Part, NDArray[Any]], documents: Any) -> Any:
    """Fit the steps, and return what they make of these few documents."""
    counts = _counts(branch, documents)
    if branch.tfidf is None:
        return counts
    with naming_failure("TfidfTransformer"):
        branch.tfidf.fit(sparse.csr_matrix((1, counts.shape[1]), dtype=counts.dtype))
        if branch.summed:
            smoothing = int(branch.tfidf.smooth_idf)
            ratios = (totals["documents"] + smoothing) / np.maximum(totals["frequencies"] + smoothing, 1)
            # scikit-learn's formula, rounded so that each machine's logarithm gives the same bits.
            branch.tfidf.idf_ = np.round(np.log(np.maximum(ratios, 1)) + 1, 10).astype(branch.tfidf.idf_.dtype)
        return branch.tfidf.transform(counts)


def _width(branch: Branch, documents: Any) -> int:
    return int(documents.shape[1] if branch.vectorizer is None else branch.vectorizer.n_features)


def _counts(branch: Branch, documents: Any) -> Any:
    if branch.vectorizer is None:
        return documents
    if documents.dtype.kind != "O" or any(isinstance(each, float) or each is None for each in documents):
        raise refused("HashingVectorizer got a missing text, or numbers; write column.fillna('').astype(str)")
    with naming_failure("HashingVectorizer"):
        return branch.vectorizer.fit_transform(documents)
