"""Moves a starting peer on to the next version of its charter, if that binds it.

First `peer.toml` is changed, and the models are taken along to the new run folder. Then, if that version continues a
training, the members agree on the average from which they go on.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import Note
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.charter.membership import own_membership
from p2pfl.node.disk.charter_check import CREATED_FOR, purpose_of
from p2pfl.node.disk.charter_file import load_any_charter, load_charter
from p2pfl.node.disk.home import Home, open_home
from p2pfl.node.disk.next_charter import begin_next, has_run, upcoming
from p2pfl.node.disk.own_statistics import carry_statistics
from p2pfl.node.disk.port_lock import RUNNING
from p2pfl.node.disk.run_files import AVERAGE_FILE, FINISHED_FILE, MODEL_FILE, OFFERED_FILE, STATE_FOLDER
from p2pfl.node.disk.start_file import carry_over, first_file, metadata_in, never_averaged, write_over, write_start
from p2pfl.node.disk.state_file import checkpoint_paths
from p2pfl.node.disk.store import exclusive, is_held, make_folder, privately
from p2pfl.node.disk.versions import keep_charter, with_charter_inside
from p2pfl.node.jobs.training.start_model import agreed_start
from p2pfl.node.monitoring.logs import log_event, logging_to


def begin_charter(home: Home, tell: Callable[[str], None], absent: Collection[str] = ()) -> Home:
    """Change to the next charter, if it binds this member; return its `Home` with the charter in force.

    Args:
        home: the member.
        tell: called with a line about a change. The log gets it too.
        absent: the members that were offline when this peer stopped for the change. It need not wait for them.

    Raises:
        InvalidConfig: this member is not in the next charter, or a file is missing or wrong.
        TransportError: no other member has the model to go on with.
    """

    def note(line: str) -> None:
        with logging_to(home.config.logging, home.path):
            log_event(Note(line))
        tell(line)

    old_charter: BaseCharter | None = load_any_charter(home.charter_path) if home.charter_path.exists() else None
    home = switch_to_next_charter(home)
    charter = load_any_charter(home.charter_path)
    old_members: tuple[str, ...] = ()  # of the previous version; empty unless this call has changed the version
    if charter != old_charter:
        old_members = () if old_charter is None else old_charter.names()
        note(f"{charter.name}: version {charter.version} is in force, with {', '.join(charter.names())}")
    if isinstance(charter, Charter) and charter.continues is not None and not has_run(home):
        identity = home.identity()
        own_membership(home, charter, identity)  # raises unless the charter lists this member with this key
        make_folder(home.run_path)
        with exclusive(home.run_path, RUNNING):
            agreed_start(home, charter, identity, old_members, absent, note)
    return home


def switch_to_next_charter(home: Home) -> Home:
    """Change to the highest version that binds this member; return the member under the charter in force.

    Raises:
        InvalidConfig: this member is not in that version, or its peer runs.
        StoreFailed: the model cannot be taken along.
    """
    if not home.charter_path.exists():  # Without a present charter, there is nothing to take along.
        return begin_next(home)
    drafts = Drafts(home)
    binding_draft = drafts.settle()  # This names it in `peer.toml` as the next version.
    if binding_draft is not None:
        home = open_home(home.path / home.file)
    new_home = upcoming(home)  # `home` itself, if no next version binds this member
    if new_home is home:
        return home
    old_charter = drafts.present
    new_charter = load_any_charter(new_home.charter_path)
    if new_charter.member(home.config.name) is None:
        raise InvalidConfig(
            f"{home.config.name} has left {new_charter.name}: version {new_charter.version} is in force without it; "
            f"its last model is in {home.run_path}"
        )
    with exclusive(home.run_path, RUNNING), privately():
        if isinstance(old_charter, Charter) and isinstance(new_charter, Charter):
            _bring_models(home, old_charter, new_home, new_charter)
        keep_charter(home)  # copies the old charter into the member's folder, since its run still needs it
        home = begin_next(home)  # makes the next version the present one in `peer.toml`
        return home if new_charter.continues is None else with_charter_inside(home)


def _bring_models(old_home: Home, old: Charter, new_home: Home, new: Charter) -> None:
    """Take this member's models along to the run folder of the new charter, if that goes on with them."""
    initial = new_home.charter_path.parent / new.model.file
    keeps_model = (new.task, new.model) == (old.task, old.model)
    if new.continues is not None and keeps_model:
        # Drafted by `p2pfl change`: the initial model stays, and training goes on from the last average.
        # A member with a new key cannot read its checkpoints. It will fetch the others' average instead.
        with suppress(InvalidConfig):
            save_last_average(old_home)
        carry_statistics(old_home.run_path, new_home.run_path)
        carry_over(old_home.run_path, new_home.run_path, initial)
    elif new.task == old.task and metadata_in(initial).get("charter") == old.hash().hex():
        # Drafted by `p2pfl charter next`: its initial model is an average under the old charter.
        carry_statistics(old_home.run_path, new_home.run_path)
        carry_over(old_home.run_path, new_home.run_path, initial=None)
        write_start(new, initial, new_home.run_path)  # that average, with this member's unshared tensors


def save_last_average(home: Home) -> None:
    """Bring `AVERAGE_FILE` up to date, if the peer did not: because it was killed, or ran p2pfl 0.1.

    The average is taken from the checkpoints, or else from the final model of a finished training.

    Raises:
        P2pflError: the peer could not run in this folder.
    """
    average = home.run_path / AVERAGE_FILE
    checkpoints = [path for _, path in checkpoint_paths(home.run_path / STATE_FOLDER)]
    is_outdated = False
    if checkpoints:
        newest = checkpoints[0]
        is_outdated = not average.exists() or average.stat().st_mtime < newest.stat().st_mtime
    if is_outdated:  # These imports load torch, which is needed only in this case.
        from p2pfl.node.jobs.training.last_average import write_from_state  # noqa: PLC0415
        from p2pfl.node.jobs.training.setup import Peer  # noqa: PLC0415

        write_from_state(Peer.prepare(home, trains=False))
    elif not average.exists() and (home.run_path / FINISHED_FILE).exists():
        # The final model is an average: it contains no local steps that this member has not shared.
        charter = load_charter(home.charter_path)
        model = home.run_path / MODEL_FILE
        about = {"charter": charter.hash().hex(), "rounds": metadata_in(model).get("rounds", "0")}
        # Copy it. The tensors that are never averaged must not leave this member, so they get their initial values.
        initial = home.charter_path.parent / charter.model.file
        write_over(model, initial, target=average, metadata=about, only=never_averaged(charter, model))


def write_next_initial(home: Home, charter: Charter, path: Path) -> None:
    """Write the initial model of a charter that is to follow: this member's last average, and nothing of its own.

    Raises:
        P2pflError: this member has no average, or a file cannot be read or written.
    """
    if is_held(home.run_path):
        raise InvalidConfig(f"{home.run_path}: has no trained model while its peer runs; use p2pfl change, or wait")
    with privately():
        save_last_average(home)
    last = first_file(home.run_path, AVERAGE_FILE, OFFERED_FILE)  # The second is an average under the earlier charter.
    if last is None:
        step = "begin anew with p2pfl charter new" if charter.averaging.has_low_protection else "run its peer"
        raise InvalidConfig(f"{home.run_path}: has no trained model: {home.config.name} has no average; {step}")
    about = {"charter": charter.hash().hex(), "task": charter.task.source, "rounds": metadata_in(last)["rounds"]}
    about[CREATED_FOR] = purpose_of(charter.task, charter.model.parameters)
    # The result is the present initial model, with the tensors of the average in place of its own.
    write_over(home.charter_path.parent / charter.model.file, last, target=path, metadata=about)
