"""Chooses a partner's inputs for a regression or scorecard that members fit together on different columns.

One member, the *label holder*, has the target. Each *partner* has further columns about the same people, and makes the
model's *inputs* from them. A regression has an input for each number, and for each level of a category. A scorecard
cuts numbers into *bins*, and has an input for each cut, so finer bins mean more inputs.

For each input, the partner learns one *sum*: that of the input times the residuals. Many such sums would reveal the
labels, so the label holder limits their number (`label_limits.py`). With too few sums for its finest bins, a scorecard
takes coarser ones. With too few even for the coarsest, or in a regression, the partner keeps its inputs, and
`partner_regression.follow` later condenses them into principal components.
"""

from collections import Counter
from typing import NamedTuple

from p2pfl.mpc.runtime.script import Script, computed
from p2pfl.tables.faults import listed
from p2pfl.vertical import label_limits
from p2pfl.vertical.inputs import (
    Input,
    finest_scorecard,
    inputs_of,
    most_inputs,
    verify_input_count,
)
from p2pfl.vertical.label_limits import BIN_PEOPLE, OWN_BIN_ROWS, SumCount, SumRange
from p2pfl.vertical.rows.sample import Sample
from p2pfl.vertical.side import Side, send_message


class AgreedInputs(NamedTuple):
    """The outcome of `agree_on_inputs`.

    Attributes:
        inputs: the partner's inputs.
        sums: how many sums it gets. If they are fewer than the inputs, it must condense those.
        notes: lines for the user on what the limits have cost.
    """

    inputs: tuple[Input, ...]
    sums: int
    notes: list[str]


def agree_on_inputs(side: Side, sample: Sample, names: list[str]) -> Script[AgreedInputs]:
    """Choose this partner's inputs, and agree with the label holder on the number of sums.

    This is a step of a protocol: `yield from computed(f, *args)` gives `f(*args)` without blocking the connections.

    Args:
        side: this partner, and the job's terms.
        sample: its rows.
        names: the names of its columns, for the notes.

    Raises:
        RoundFailed: the partner has no input or too many, or the label holder allows no sum.
    """
    x = sample.x[:, sample.training]
    person_of_row = sample.persons_in(sample.training)
    min_people = label_limits.min_bin_people(side)
    max_inputs = most_inputs(sample.training_ids)

    def finest(min_bin_size: int, at_most: int) -> tuple[Input, ...]:
        """Return the inputs. A scorecard gets the finest bins that make `at_most` inputs, or else its coarsest."""
        if side.terms.model == "scorecard":
            return finest_scorecard(x, sample.levels, min_bin_size, at_most, person_of_row)
        return inputs_of(x, sample.levels, min_bin_size, max_cuts=None, person_of_row=person_of_row)

    inputs = yield from computed(finest, min_people, max_inputs)
    verify_input_count(inputs, sample.training_ids)
    coarsest = inputs
    if side.terms.model == "scorecard":
        cuts_per_column = 1
        coarsest = yield from computed(inputs_of, x, sample.levels, min_people, cuts_per_column, person_of_row)
    wanted = SumRange(least=len(coarsest), most=len(inputs))
    sums = yield from label_limits.request_sums(side, wanted)

    notes = []
    needs_coarser_bins = wanted.least <= sums < wanted.most
    if needs_coarser_bins:
        inputs = yield from computed(finest, min_people, sums)
        sums = len(inputs)
    else:
        # Only for a note: the inputs that it would have with bins as small as those of the label holder.
        with_small_bins = yield from computed(finest, OWN_BIN_ROWS, max_inputs)
        notes += _notes_on_small_bins(inputs, with_small_bins, names)
    if sums < wanted.most:
        notes.append(
            f"under the limits on labels, {side.name} {label_limits.fallback_text(wanted, sums)}; "
            "--option columns=A,B would spend the sums on its best columns"
        )
    yield send_message(side.terms.holder, SumCount(sums=sums))
    return AgreedInputs(inputs, sums, notes)


def _notes_on_small_bins(inputs: tuple[Input, ...], with_small_bins: tuple[Input, ...], names: list[str]) -> list[str]:
    """Return a note that names the columns which lost inputs because each bin must hold `BIN_PEOPLE` people."""
    lost_inputs = Counter(each.column for each in with_small_bins) - Counter(each.column for each in inputs)
    if not lost_inputs:
        return []
    coarser = listed(tuple(names[column] for column in lost_inputs))
    return [f"bins or levels were merged to hold {BIN_PEOPLE} people each, as the limits on labels want: {coarser}"]
