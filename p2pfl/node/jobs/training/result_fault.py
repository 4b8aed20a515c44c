"""Tells from a run's files whether its result may be deployed, and what to say of it. No torch.

All of it depends on this member's rows, and so never leaves the member.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.cut_off import CutOff
from p2pfl.core.metrics import may_have_classes
from p2pfl.core.text import counted
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake, read_mistakes
from p2pfl.node.disk.own_figures import read_figures
from p2pfl.node.disk.run_files import MODEL_FILE, STOPS_FILE
from p2pfl.node.disk.shared_values import final_evaluation
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.jobs.training.better_model import BetterModel, better_model
from p2pfl.node.jobs.training.check_scope import UNCHECKED, unchecked_fault
from p2pfl.node.jobs.training.own_result import check_of, decline_text
from p2pfl.node.jobs.training.participation import participation_in

FEW_AVERAGES = Mistake(
    "few-averages",
    "{count} of {rounds} had no average, so the model is hardly trained",
    "see who was absent or idle with p2pfl report, and train again",
)
UNTRAINED = Mistake(
    "untrained-result",
    "the training has ended with its initial model, because {why}",
    "compare the members' labels, inputs and learning rates, and train again",
)
WORSE = Mistake(
    "worse-result",
    "{decline}",
    "check that all members code their labels alike and give targets and inputs the same unit and scale, then try a "
    "lower learning rate or fewer rounds, and last suspect poisoning; {better}",
)
WORSE_WITHOUT_CLASSES = Mistake(
    WORSE.kind,
    WORSE.problem,
    "check that all members give targets and inputs the same unit and scale, then try a lower learning rate or fewer "
    "rounds, and last suspect poisoning; {better}",
)
NO_BETTER_MODEL = "this member has no trained model that does better"
CUT_OFF = Mistake(
    "weight-cut-off",
    "{name} reached {value:.3g}, and secure aggregation has cut it off at averaging.clip = {clip:g}",
    "scale the inputs and targets, or train anew with --set averaging.clip={larger}",
)
OF_RESULT = {UNCHECKED} | {each.kind for each in (CUT_OFF, FEW_AVERAGES, UNTRAINED, WORSE)}
"""No correction of the script mends these, since the job is over."""


def result_fault(run: Path, charter: Charter) -> Mistake | None:
    """Return what is wrong with the model that a training has left in `run`; None if nothing is known.

    A fault that the run's script has allowed hides no other.
    """
    if charter.is_script and not charter.training.rounds:
        return None
    return min(_faults(run, charter), key=partial(is_allowed, run), default=None)


def _faults(run: Path, charter: Charter) -> Iterator[Mistake]:
    figures = read_figures(run)
    has_stops = (run / STOPS_FILE).exists()  # Only a script's run has that file.
    check = check_of(figures) if has_stops or figures.is_judged else None
    if check is not None and check.is_rejected:
        worse = WORSE if may_have_classes(check.gain.metric) else WORSE_WITHOUT_CLASSES
        better = better_model(run, charter, check.gain.metric)
        yield worse.format(decline=decline_text(check, figures), better=better.advice if better else NO_BETTER_MODEL)
    if cut_off := cut_off_in(run):
        yield cut_off
    if has_stops and (fault := _lack_of_training(run, charter, continues=figures.continues)):
        yield fault
    if (unchecked := unchecked_fault(run)) and not is_allowed(run, unchecked):  # Nothing speaks against that result.
        yield unchecked


def model_in_place(run: Path, charter: Charter) -> BetterModel | None:
    """Return the model that `result_fault` advises, if the member's data rejects the result."""
    check = check_of(read_figures(run))
    return better_model(run, charter, check.gain.metric) if check is not None and check.is_rejected else None


def note_cut_off(run: Path, cut_off: CutOff) -> None:
    """Record that a weight of this member was cut off, for which `result_fault` refuses the result."""
    add_mistake(run, CUT_OFF.format(**vars(cut_off), larger=cut_off.larger_clip))


def cut_off_in(run: Path) -> Mistake | None:
    """Return what `note_cut_off` has recorded so far."""
    return next((each for each in read_mistakes(run) if each.kind == CUT_OFF.kind), None)


def is_allowed(run: Path, fault: Mistake | None) -> bool:
    """Return whether there is a fault, and the run's script has gone on despite it by `--allow`."""
    return fault is not None and any(
        (each.kind, each.outcome) == (fault.kind, "allowed") for each in read_mistakes(run)
    )


def _lack_of_training(run: Path, charter: Charter, *, continues: bool) -> Mistake | None:
    seen = participation_in(run, compares=False)
    # After an early stop, fewer rounds are counted.
    if seen is not None and seen.rounds == charter.training.rounds < 2 * seen.without_average:
        return FEW_AVERAGES.format(count=seen.without_average, rounds=counted(seen.rounds, "round"))
    if continues:  # Its initial model is an earlier result.
        return None
    if metadata_in(run / MODEL_FILE).get("best_rounds") == "0":  # Up to 0.11.0, a peer could replace the result.
        return UNTRAINED.format(why="this member's held-out data clearly rejects the last average")
    monitor = charter.training.monitor
    if monitor and (final := final_evaluation(run)) is not None and not final.rounds:
        return UNTRAINED.format(why=f"no round has improved {monitor}")
    return None
