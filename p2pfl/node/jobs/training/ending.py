"""Reads and writes a member's final model and the warnings about it, without torch, which `serve` must not load.

Those of the held-out data are in the file's metadata, as `warning`. They have no figure, since an export keeps them.
"""

from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import RoundFailed
from p2pfl.core.text import counted, round_text
from p2pfl.core.trace import TOO_FEW_TRAINED, Note, PeerFinished, RoundEnded
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.own_figures import note_figures, read_figures
from p2pfl.node.disk.run_files import (
    AVERAGE_FILE,
    BEST_FILE,
    HELD_OUT_FILE,
    MODEL_FILE,
    OWN_BEST_FILE,
    SET_ASIDE_FILE,
    own_best_file,
)
from p2pfl.node.disk.start_file import first_file, metadata_in, write_over
from p2pfl.node.disk.store import link, make_folder
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.disk.warnings_file import read_warnings

NOT_CHECKED = "this member's held-out data has not checked the model: {reason}"
REJECTED_WITHOUT_BEST = "this member's held-out data rejects this model"
REJECTED = f"{REJECTED_WITHOUT_BEST}; p2pfl export --best writes the best one that it has seen"
_CHECK_KEYS = ("warning", "best_rounds")


class NoAverage(RoundFailed):
    """All rounds are used up, and none gave an average. A restart would not mend that."""


def why_no_average(charter: Charter, last: RoundEnded | None) -> str:
    """Return the message of `NoAverage`, from the last round that failed."""
    problem = f"no average in {counted(charter.rounds, 'round')}, so nothing was trained"
    if last is None:
        return f"{problem}; p2pfl report shows who was absent and why"
    if last.reason == TOO_FEW_TRAINED:
        return (
            f"{problem}: {', '.join(last.idle)} did not train, which left too few updates for secure aggregation; "
            "check the data and the training loop there, or invite more members"
        )
    # Where members were not even announced, the others' reasons only follow from that.
    late = [name for name, why in last.absent.items() if "not announced" in why or why == "late"]
    if not late and not (last.steps or last.loss is not None):
        late = ["this member"]
    if late:
        return (
            f"{problem}: in {round_text(last.round)}, no update of {', '.join(sorted(late))} came in time; "
            "train again with all peers up and a longer deadlines.training, or with shorter local rounds"
        )
    reasons = ", ".join(f"{name} ({why})" for name, why in sorted(last.absent.items())) or "its result"
    return (
        f"{problem}: the sum of {round_text(last.round)} lacked {reasons}; "
        "check the links with p2pfl doctor, and train again with a longer deadlines.round"
    )


def model_warning(run: Path) -> str:
    """Return the warning about the model in a run folder; empty if there is none."""
    return metadata_in(run / MODEL_FILE).get("warning", "")


def result_warnings(run: Path) -> list[str]:
    """Return all warnings to show with a result: that about the model, and those about the data."""
    return [warning for warning in (model_warning(run), *read_warnings(run)) if warning]


def take_fetched(home: Home, initial: Path) -> None:
    """Make the fetched average this member's model, and drop the check of its previous model.

    Tensors that are not averaged come from the model that the member saved when it stopped, or else from `initial`.
    """
    model = home.run_path / MODEL_FILE
    base = model if model.exists() else initial
    metadata = {key: value for key, value in metadata_in(base).items() if key not in _CHECK_KEYS}
    write_over(base, update=home.run_path / AVERAGE_FILE, target=model, metadata=metadata)


def mark_unchecked(home: Home, reason: str) -> str:
    """Write into this member's model that its own data has not checked it, and return that warning."""
    note_figures(home.run_path, last={})
    return add_to_model(home, NOT_CHECKED.format(reason=reason))


def add_to_model(home: Home, warning: str) -> str:
    """Write a warning into this member's model, and return it."""
    model = home.run_path / MODEL_FILE
    metadata = metadata_in(model) | {"warning": warning}
    write_over(model, update=model, target=model, metadata=metadata)  # The tensors stay as they are.
    return warning


def end_trace_of_fetched(home: Home, rounds: int) -> None:
    """End the trace of a member that has fetched a job's result, so that the commands for a run's model work."""
    trace = TraceWriter(home.run_path / TRACE_FILE, traffic=lambda: (0, 0), max_bytes=home.config.logging.trace_bytes)
    trace.write(Note("the others ended this training without this member, and it has fetched their last average"))
    trace.write(PeerFinished("done", rounds, agreed=True, reason=model_warning(home.run_path)))
    trace.close()


def carry_best(earlier_run: Path, run: Path, charter: Charter, *, with_model: bool) -> None:
    """Give a training the best average and the held-out rows of the earlier training that it continues."""
    best = first_file(earlier_run, OWN_BEST_FILE, BEST_FILE) if with_model else None
    sources = {
        own_best_file(charter.training.monitor): best,
        SET_ASIDE_FILE: first_file(earlier_run, SET_ASIDE_FILE) if with_model else None,
        HELD_OUT_FILE: first_file(earlier_run, HELD_OUT_FILE),
    }
    for name, source in sources.items():
        if source is not None and not (run / name).exists():
            make_folder(run)
            link(source, run / name)
    earlier = read_figures(earlier_run)
    signed = {name: value for name, value in earlier.lowest.items() if value <= 0}
    note_figures(run, origin=earlier.untrained or earlier.origin, lowest=read_figures(run).lowest | signed)
    if best is not None and not read_figures(run).best:  # They stand in until a script evaluates that model anew.
        note_figures(run, modes=earlier.modes, best=earlier.best, continues=True, is_judged=True)
