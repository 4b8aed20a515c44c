"""Prepares the model with which a peer begins, when the members continue a training under a new charter.

An average lacks integer tensors, and the personal ones that some algorithms leave to each member. So a member's model
is an average plus its own tensors.

`carry_over` brings two files along to the new run folder. Once the members have agreed on a model, `write_start`
makes a third:

* `CARRIED_FILE` is the member's own last model. It stays with the member, and supplies the tensors never averaged.
* `OFFERED_FILE` is the charter's initial model, overwritten with the last average. Other members may get it. Equal
  averages give equal files, so members can compare hashes. If all tensors are averaged, release 0.1 writes the same.
* `START_FILE` is the model that the members agree on, with this member's own tensors from `CARRIED_FILE`.
"""

import json
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from safetensors import SafetensorError, safe_open

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.starting_point import KINDS
from p2pfl.learning.training_terms import algorithm_of
from p2pfl.node.disk.run_files import (
    AVERAGE_FILE,
    BEST_FILE,
    CARRIED_FILE,
    CONTRIBUTORS_FILE,
    HELD_OUT_FILE,
    MODEL_FILE,
    OFFERED_FILE,
    OWN_BEST_FILE,
    SET_ASIDE_FILE,
    START_FILE,
)
from p2pfl.node.disk.store import link, make_folder, replace_durably, sha256_of
from p2pfl.node.disk.tensor_file import file_of_tensors, open_tensors, tensors_in
from p2pfl.node.disk.warnings_file import add_warning

NO_ROUNDS = -1
"""The value of `Start.rounds` for a member that has no average."""
BEFORE_FIRST_ROUND = -1
"""`CONTRIBUTORS_FILE` has the round of each member's first contribution. This one means an earlier charter."""
_FLOAT_DTYPES = ("F", "BF")
"""How safetensors' names of floating-point types begin, as in F32 and BF16."""
_COMPLETING = threading.Lock()


@dataclass(frozen=True, order=True)
class Start:
    """Identifies the average that a member could start from, so that members can compare theirs.

    Attributes:
        rounds: the number of rounds that the member had finished when it got this average; `NO_ROUNDS` if it has none.
        sha256: the hash of its file, in hexadecimal; empty if there is none.
    """

    rounds: int = NO_ROUNDS
    sha256: str = ""


def start_in(path: Path | None) -> Start:
    """Return the `Start` of a file with an average; one with `NO_ROUNDS` if there is no such file."""
    if path is None:
        return Start()
    rounds = metadata_in(path).get("rounds", "")
    return Start(int(rounds), sha256_of(path, "the average")) if rounds.isdecimal() else Start()


def carry_over(previous: Path, following: Path, initial: Path | None) -> None:
    """Bring a peer's last model, its best one and its last average along to the run folder of the next charter.

    Args:
        previous: the run folder under the earlier charter.
        following: the one under the new charter. It is the same if no peer ran in between.
        initial: the initial model of both charters; None if the new one begins with a model of its own.

    Raises:
        P2pflError: a file cannot be read or written.
    """
    make_folder(following)
    if last_model := first_file(previous, MODEL_FILE, CARRIED_FILE):
        link(last_model, following / CARRIED_FILE)
    for name in (BEST_FILE, OWN_BEST_FILE, SET_ASIDE_FILE, HELD_OUT_FILE):
        if (previous / name).exists():
            link(previous / name, following / name)
    _carry_contributors(previous, following)
    (following / START_FILE).unlink(missing_ok=True)
    if initial is not None:
        _write_offer(previous, following, initial)


def _carry_contributors(previous: Path, following: Path) -> None:
    """Bring along the names of the members that have contributed to the model, if they are on record."""
    with suppress(OSError, ValueError):
        names = json.loads((previous / CONTRIBUTORS_FILE).read_bytes())
        first_rounds = dict.fromkeys(names, BEFORE_FIRST_ROUND)
        replace_durably(following / CONTRIBUTORS_FILE, [json.dumps(first_rounds).encode()])


def _write_offer(previous: Path, following: Path, initial: Path) -> None:
    """Write `OFFERED_FILE`, unless this member has never had an average."""
    average = previous / AVERAGE_FILE
    earlier_offer = previous / OFFERED_FILE
    if average.exists():
        rounds = metadata_in(average).get("rounds", "0")
        write_over(initial, average, following / OFFERED_FILE, {"rounds": rounds})
    elif earlier_offer.exists():
        # This member finished no round under the earlier charter, so it offers the average that it began with.
        write_over(initial, earlier_offer, following / OFFERED_FILE, {"rounds": "0"})


def first_file(folder: Path, *names: str) -> Path | None:
    """Return the first of these files that a folder has; None if it has none of them."""
    return next((folder / name for name in names if (folder / name).exists()), None)


def write_start(charter: Charter, common: Path, run: Path) -> None:
    """Write `START_FILE` into the folder `run`: the agreed model `common`, with this member's own tensors in it.

    Raises:
        P2pflError: a file cannot be read or written.
    """
    has_own_model = bool(metadata_in(run / CARRIED_FILE))  # False if the file is missing or unreadable.
    own_tensors = never_averaged(charter, common) if has_own_model else set()
    if own_tensors and charter.privacy is not None and charter.training.traits.shares_a_part:
        add_warning(run, "this member's personal layers begin anew; epsilon would not cover what they have learned")
        own_tensors = set()
    if own_tensors:
        write_over(common, run / CARRIED_FILE, run / START_FILE, metadata_in(common), only=own_tensors)
    else:
        link(common, run / START_FILE)


def never_averaged(charter: Charter, model: Path) -> set[str]:
    """Return the names of a model's personal tensors, and of those that hold no floating-point numbers."""
    algorithm = algorithm_of(charter.training, charter.averaging)
    # An algorithm with personal tensors has a method `stays(name)`, which says whether a tensor is one of them.
    is_personal = getattr(algorithm, "stays", lambda _: False)
    tensors = tensors_in(model).items()
    return {name for name, tensor in tensors if is_personal(name) or not tensor.dtype.startswith(_FLOAT_DTYPES)}


def write_over(model: Path, update: Path, target: Path, metadata: dict[str, str], only: set[str] | None = None) -> None:
    """Write a copy of a model in which tensors are replaced by those of the same name in another file.

    Args:
        model: the file to copy.
        update: the file with the replacements, such as an average.
        target: the file to write. It may be one of the other two.
        metadata: the metadata of the new file.
        only: the names of the tensors to replace; by default all that `update` has.

    Raises:
        P2pflError: a file cannot be read or written, or `update` has other tensors than the model.
    """
    # Keep the files that are attached to the model as metadata, such as its tokenizer; see `learning.starting_point`.
    attachments = {key: value for key, value in metadata_in(model).items() if key.startswith("carried.")}
    with open_tensors(model) as (model_file, originals), open_tensors(update) as (update_file, replacements):
        in_file_order = sorted(originals, key=lambda name: (originals[name].start, originals[name].end))
        sources = {name: (model_file, originals[name]) for name in in_file_order}
        names = replacements.keys() if only is None else replacements.keys() & only
        # Callers give `only` for personal tensors, such as a last layer, whose size may differ between members.
        may_change_shape = only is not None
        for name in names:
            tensor = replacements[name]
            has_same_type = name in originals and originals[name].dtype == tensor.dtype
            fits = has_same_type and (may_change_shape or originals[name].shape == tensor.shape)
            if not fits:
                raise InvalidConfig(f"{update}: has other tensors than {model}")
            sources[name] = update_file, tensor
        replace_durably(target, file_of_tensors(sources, attachments | metadata))


def add_constants(initial: Path, result: Path) -> None:
    """Make a script's result a whole model, if its constants are only in the initial one."""
    with _COMPLETING:  # Two downloads would write the same temporary file.
        names = set(tensors_in(result))
        if tensors_in(initial).keys() - names:
            write_over(initial, result, result, metadata_in(result), only=names)


def add_tied_names(result: Path) -> None:
    """Write a script's tied weights under each of their names, as `load_state_dict` needs them."""
    metadata = metadata_in(result)
    if tied := json.loads(metadata.get(KINDS, "{}")).get("tied"):
        with open_tensors(result) as (file, stored):
            stored |= {name: stored[first] for name, first in tied.items()}
            in_file_order = sorted(stored, key=lambda name: stored[name].start)
            replace_durably(result, file_of_tensors({name: (file, stored[name]) for name in in_file_order}, metadata))


def metadata_in(path: Path) -> dict[str, str]:
    """Return what a safetensors file says about itself; nothing if it cannot be read."""
    with suppress(OSError, SafetensorError), safe_open(path, "numpy") as file:
        return dict(file.metadata() or {})
    return {}
