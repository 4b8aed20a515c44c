"""The model of a training that did not finish: the last average that this member has checked and adopted.

It never holds an update of this member that was in no sum, so it may go to the others with `--continue`.
"""

from pathlib import Path

from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.crypto.keyring import Signer
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import AVERAGE_FILE, BEST_FILE, MODEL_FILE
from p2pfl.node.disk.start_file import metadata_in, write_over
from p2pfl.node.disk.store import is_held, privately
from p2pfl.node.disk.versions import runs_before
from p2pfl.node.jobs.training.better_model import has_trained_best
from p2pfl.node.jobs.training.ending import REJECTED_WITHOUT_BEST
from p2pfl.node.jobs.training.personal_layers import checkpoint_round, last_layers, put_layers
from p2pfl.node.jobs.training.round_log import AVERAGED, read_log

UNFINISHED_FILE = "unfinished.safetensors"
"""In the run folder: the last average as a whole model, written on demand."""
ADVICE = "--unfinished, or unfinished=True in Python, takes its last average"


def may_have_average(run: Path) -> bool:
    """Return whether `write_unfinished` is worth a try. It loads no model."""
    return (run / AVERAGE_FILE).exists() or (checkpoint_round(run) > 0 and not _lacks_average(run, 0))


def average_rounds(run: Path) -> int:
    """Return after how many rounds the stored average was made, with settling rounds; 0 if there is none."""
    return int(metadata_in(run / AVERAGE_FILE).get("rounds", 0))


def trained_rounds(run: Path, first: int) -> int:
    """Return the number of rounds before the last average; 0 unless a round from `first` on gave it. Loads no model."""
    _, log = read_log(run)
    stored = checkpoint_round(run)
    averaged = [round + 1 for round, facts in log.items() if AVERAGED in facts.marks and round < stored]
    rounds = max([average_rounds(run), *averaged])
    return rounds if rounds > first and not _lacks_average(run, first) else 0


def write_unfinished(home: Home, signer: Signer | None = None) -> Path:
    """Bring `AVERAGE_FILE` up to date, and write it as a whole model with `unfinished` and a `warning` in its metadata.

    Raises:
        InvalidConfig: the peer still runs, or has no average of a training round.
    """
    run = home.run_path
    charter = load_charter(home.charter_path)
    if is_held(run):
        raise InvalidConfig(f"{run}: this training still runs; wait for its end, or stop its peer")
    remarks = _recover_average(home, signer) if may_have_average(run) else []
    rounds = min(average_rounds(run), charter.rounds)
    first = charter.task.all_member_rounds  # Earlier rounds average only a table's statistics.
    may_be_untrained = average_rounds(run) > charter.rounds and _lacks_average(run, first)  # It is from settling.
    if rounds <= first or may_be_untrained:
        step = "ask another member, or train anew"
        for earlier, its_home in runs_before(home, charter):  # The newest comes last.
            if its_home and trained_rounds(earlier, first):
                step = f"name {earlier} instead, which has the model of an earlier version of the charter"
        raise InvalidConfig(f"{run}: no training round gave this member an average; {step}")
    remarks.append(_held_out_remark(run))
    if has_trained_best(run / BEST_FILE, charter):
        remarks.append("p2pfl export --unfinished --best takes the best evaluated model")
    base = run / MODEL_FILE
    if not base.exists():
        base = home.charter_path.parent / charter.model.file
    layers = None
    if charter.training.traits.shares_a_part and (layers := last_layers(home, signer)) is None:
        remarks.append("its personal layers are the initial ones")
    warning = "; ".join([f"unfinished: this is the average after {rounds} of {charter.rounds} rounds", *remarks])
    metadata = {key: value for key, value in metadata_in(base).items() if key not in ("best_rounds", "contributors")}
    metadata |= {"unfinished": "true", "rounds": str(rounds), "warning": warning}
    with privately():
        write_over(base, run / AVERAGE_FILE, run / UNFINISHED_FILE, metadata)
    if layers is not None:
        put_layers(charter, layers, run / UNFINISHED_FILE)
    return run / UNFINISHED_FILE


def _held_out_remark(run: Path) -> str:
    """Return what is known of the last average's quality. A peer that stops records only a rejection."""
    at_stop = metadata_in(run / MODEL_FILE)
    unjudged = "it was not judged as a final model on this member's held-out data"
    if REJECTED_WITHOUT_BEST not in at_stop.get("warning", "") and "best_rounds" not in at_stop:
        return unjudged
    if int(at_stop.get("rounds", 0)) < average_rounds(run):  # The peer has trained on since that stop.
        return f"{unjudged}, which clearly rejected an earlier average"
    return "this member's held-out data clearly rejects it"


def _recover_average(home: Home, signer: Signer | None) -> list[str]:
    """Take a newer average from the checkpoints, as a killed peer leaves it. Return a remark if that has failed."""
    stored = average_rounds(home.run_path)
    if checkpoint_round(home.run_path) <= stored:
        return []
    from p2pfl.node.jobs.training.last_average import write_from_state  # noqa: PLC0415 - loads torch
    from p2pfl.node.jobs.training.setup import Peer  # noqa: PLC0415 - loads torch

    try:
        with privately():
            write_from_state(Peer.prepare(home, signer=signer, trains=False), after=stored)
    except P2pflError:
        if not stored:
            raise
        # The error may quote data, and this remark goes into exported files.
        return ["a checkpoint may have a later one, but reading it needs this member's dataset and key"]
    return []


def _lacks_average(run: Path, first: int) -> bool:
    """Return whether there is a log, and it has no average of a training round from `first` on."""
    header, log = read_log(run)
    return header is not None and not any(AVERAGED in facts.marks for round, facts in log.items() if round >= first)
