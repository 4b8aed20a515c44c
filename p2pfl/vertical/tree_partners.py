"""What the label holder asks partners while it grows trees, and how they answer.

A partner's matrix has a row for each bin, so the encrypted product gives its histograms. Each vector covers all people,
with zeros outside the node, so a partner learns no node's people. When a partner's cut wins, it tells for all people
which side they are on.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated

import numpy as np
import scipy.sparse
from pydantic import Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.crypto.homomorphic import ring_lwe
from p2pfl.gossip.vertical.script import Script, Work, computed
from p2pfl.studies.boosting.bins import MAX_BINS, Binned, Layout, cuts_of
from p2pfl.vertical.models import Question
from p2pfl.vertical.products import get_hint, send_hint
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side, got, put, tell, told
from p2pfl.vertical.terms import MAX_QUESTIONS

BINS = 63
"""Of a number, beside that for missing values. With half as many, trees lost 0.004 more AUC on a table of hormones."""
MAX_HINT_BINS, MAX_CELLS = 32_768, 100_000_000
"""Most bins of a partner, whose hint has 16 kB for each; and its most people times columns, at 20 bytes each."""
Cut = tuple[int, int, bool]
"""A column, the bin at which it is split, and whether missing values go right."""


class Bins(Settings):
    """A partner's columns: how many bins each has, and whether they are levels."""

    sizes: Annotated[tuple[Annotated[int, Field(ge=2, le=MAX_BINS + 1)], ...], Field(min_length=1)]
    categories: tuple[bool, ...]


class Request(Settings):
    """Asks for the products with so many vectors, or for answers at cuts. The last one lists the cuts that stay."""

    vectors: Annotated[int, Field(ge=0, le=64)] = 0
    cuts: tuple[Cut, ...] = ()
    is_last: bool = False


def binned(sample: Sample) -> Binned:
    """Return all rows in bins that follow from the training rows. Without columns, a constant one stands in."""
    x, levels = (sample.x, sample.levels) if sample.levels else (np.zeros((1, len(sample.person))), [1])
    return Binned(list(x), [n or cuts_of(values[sample.training], BINS) for values, n in zip(x, levels, strict=True)])


class Partners:
    """The label holder's view of all partners' columns.

    Attributes:
        columns: for each of them its partner, and its place there.
        sizes: their numbers of bins.
        categories: whether their bins are levels.
        answers: bool [people] for each cut that was asked about, with the place in `columns`.
    """

    def __init__(self, side: Side, sample: Sample) -> None:
        self._side, self._sample = side, sample
        self._hints: dict[str, Array] = {}
        self.columns: list[tuple[str, int]] = []
        self.sizes: list[int] = []
        self.categories: list[bool] = []
        self.answers: dict[Cut, Array] = {}

    def begin(self) -> Script[None]:
        """Take the partners' bins and hints."""
        side, people = self._side, self._sample.training_people
        self._holder = yield from computed(ring_lwe.VectorHolder, side.suite, side.salt, people, side.entropy)
        for partner in side.partners:
            bins = yield from told(partner, Bins)
            if len(bins.sizes) != len(bins.categories) or sum(bins.sizes) > MAX_HINT_BINS:
                raise Malformed("its bins are too many, or do not fit its columns")
            self._hints[partner] = yield from get_hint(partner, sum(bins.sizes), 1)
            self.columns += [(partner, place) for place in range(len(bins.sizes))]
            self.sizes += bins.sizes
            self.categories += bins.categories

    def sums(self, vectors: Sequence[Callable[[], Array]]) -> Script[Array]:
        """Return [bins, vectors]: the histograms of vectors [people in training], which the functions make."""
        secrets, queries, scales = zip(*(yield Work([partial(self._encrypted, each) for each in vectors])), strict=True)
        for partner in self._hints:
            yield tell(partner, Request(vectors=len(vectors)))
            yield put(partner, np.array(queries), "<u4")
        tasks = []
        for partner, hint in self._hints.items():
            answer = yield from got(partner, "<u4", hint.shape[1], len(vectors))
            tasks.append(partial(self._holder.decrypt, hint, np.array(secrets), answer))
        return np.asarray(np.concatenate((yield Work(tasks))) / np.array(scales))

    def _encrypted(self, make: Callable[[], Array]) -> tuple[Array, Array, float]:
        vector = make()
        scale = 2**30 / (float(np.abs(vector).sum()) or 1.0)  # No bin's sum is larger.
        return *self._holder.encrypt(vector * scale), scale

    def ask(self, cuts: Sequence[Cut], *, is_last: bool = False) -> Script[None]:
        """Get the answers at those `cuts` that have none yet; or end, and tell the partners which cuts stay."""
        people = self._sample.people
        wanted = [cut for cut in dict.fromkeys(cuts) if is_last or cut not in self.answers]
        for partner in self._hints:
            its = [cut for cut in wanted if self.columns[cut[0]][0] == partner]
            if its or is_last:
                named = tuple((self.columns[column][1], *rest) for column, *rest in its)
                yield tell(partner, Request.model_construct(vectors=0, cuts=named, is_last=is_last))
            for cut in its if not is_last else ():
                bits = yield from got(partner, np.uint8, -(-people // 8))
                self.answers[cut] = np.unpackbits(bits, count=people).view(bool)


def follow(side: Side, sample: Sample) -> Script[tuple[Question, ...]]:
    """Answer as a partner, and return the questions that the trained trees ask."""
    holder, people = side.terms.holder, sample.training_people
    bins = yield from computed(binned, sample, text="preparing the columns")
    layout, sizes = bins.layout, np.diff(bins.layout.starts).tolist()
    if sum(sizes) > MAX_HINT_BINS or people * len(sizes) > MAX_CELLS:
        raise RoundFailed(f"{len(sizes):,} columns are too many for trees on {people:,} people; choose fewer")
    yield tell(holder, Bins(sizes=tuple(sizes), categories=tuple(map(bool, sample.levels))))
    product = yield from send_hint(side, (yield from computed(_one_hot, bins.by_row[:people], layout)), 1)
    asked: dict[Cut, Question] = {}
    most, used = side.terms.trees * 2**side.terms.depth, 0
    while not (request := (yield from told(holder, Request))).is_last:
        used += request.vectors
        if used > most or not (request.vectors or request.cuts):
            raise Malformed("it asks for more histograms than the job's trees need")
        if request.vectors:
            queries = yield from got(holder, "<u4", request.vectors, ring_lwe.KEY_WORDS + people)
            answer = yield Work([partial(product.answer, queries)], "answering for trees", used, most)
            yield put(holder, answer[0], "<u4")
        for cut in request.cuts:
            column, at, if_missing = cut
            if cut in asked or not (0 <= column < len(sizes) and 0 <= at < sizes[column] - 1):
                raise Malformed("it asks about a cut twice, or about none of ours")
            if len({at} | {each[1] for each in asked if each[0] == column}) > MAX_QUESTIONS:
                raise Malformed(f"it asks about more than {MAX_QUESTIONS} cuts of a column")
            edges = bins.cuts[column]
            value = at if isinstance(edges, int) else np.r_[edges, np.finfo(np.float32).max][at]
            asked[cut] = Question(
                column=column, at=float(value), is_level=isinstance(edges, int), if_missing=if_missing
            )
            yield put(holder, np.packbits(asked[cut].of(sample.x)), np.uint8)
    if not set(request.cuts) <= set(asked):
        raise Malformed("its trees use a cut about which it has not asked")
    return tuple(asked[cut] for cut in request.cuts)


def _one_hot(by_row: Array, layout: Layout) -> scipy.sparse.csc_array:
    people, columns = by_row.shape
    cells = (by_row + layout.starts[:-1].astype(np.int32)).ravel()
    ends = np.arange(people + 1, dtype=np.int32) * columns
    return scipy.sparse.csc_array((np.ones(cells.size, np.int8), cells, ends), (int(layout.starts[-1]), people))
