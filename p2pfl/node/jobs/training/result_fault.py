"""Tells from a finished run's files that the model of a script's job must not be deployed. No torch.

The verdict depends on this member's rows, and so never leaves it.
"""

from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.text import counted
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.disk.run_files import MODEL_FILE, STOPS_FILE
from p2pfl.node.disk.shared_values import final_evaluation
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.jobs.training.improvement import clear_decline, is_continued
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
WORSE = Mistake("worse-result", "{problem}", "{advice}, and train again")
OF_RESULT = {each.kind for each in (FEW_AVERAGES, UNTRAINED, WORSE)}
"""No correction of the script mends these, since the job is over."""


def result_fault(run: Path, charter: Charter) -> Mistake | None:
    """Return what is wrong with the model that a finished training has left in `run`; None if nothing is known."""
    if not charter.training.rounds or not (run / STOPS_FILE).exists():
        return None
    seen = participation_in(run, compares=False)
    # After an early stop, fewer rounds are counted.
    if seen is not None and seen.rounds == charter.training.rounds < 2 * seen.without_average:
        return FEW_AVERAGES.format(count=seen.without_average, rounds=counted(seen.rounds, "round"))
    if is_continued(run):  # Its initial model is an earlier result, and its last average is judged against that.
        return None
    if metadata_in(run / MODEL_FILE).get("best_rounds") == "0":
        return UNTRAINED.format(why="this member's held-out data clearly rejects the last average")
    monitor = charter.training.monitor
    if monitor and (final := final_evaluation(run)) is not None and not final.rounds:
        return UNTRAINED.format(why=f"no round has improved {monitor}")
    if decline := clear_decline(run):
        problem, _, advice = decline.rpartition("; ")
        return WORSE.format(problem=problem, advice=advice)
    return None
