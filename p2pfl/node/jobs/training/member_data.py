"""Reads a member's examples, and makes what depends on them: its trainer, and its weight in the average."""

import os
from dataclasses import replace

from p2pfl.core.causes import Cause, caused_by
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.contribution import weight_for
from p2pfl.learning.devices import CPU, device_of
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.loop_task import ScriptLoop
from p2pfl.learning.task import Data, Task, read_data
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.trainers.sum_encoding import SumTerms
from p2pfl.learning.trainers.task_probe import verify_copies
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.node.disk.count_file import kept_count
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.kept_answers import notes_on_answers, with_kept_answers
from p2pfl.node.disk.person_file import task_settings
from p2pfl.node.jobs.training.verdict import unprotected_persons
from p2pfl.tables.notes import Note


@caused_by(Cause.TABLE)
def data_of(home: Home, charter: Charter, task: Task) -> Data:
    """Return a member's examples, as its peer reads them.

    Raises:
        InvalidConfig: see `read_data`.
    """
    if not charter.task.is_tabular_3:
        data = read_data(task, home.data)
        return replace(data, notes=(*data.notes, *_person_warnings(home, charter)))
    # Version 3 of the task `tabular` guesses a file's format only once. The guesses, or *answers*, are then stored.
    has_noise = charter.privacy is not None
    data = read_data(task, with_kept_answers(home.path, task_settings(home, charter), has_noise=has_noise))
    return replace(data, notes=(*notes_on_answers(home.path, home.data, has_noise=has_noise), *data.notes))


def _person_warnings(home: Home, charter: Charter) -> list[Note]:
    try:
        dataset = home.dataset()
    except InvalidConfig:  # The keys of `[data]` may be the task's own, and then mean anything.
        return []
    return [Note("misfit", line) for line in unprotected_persons(charter, dataset)]


def noisy_count(home: Home, charter: Charter, data: Data, drawn: int | None = None) -> tuple[int | None, bool]:
    """Return the number of training examples, or of their persons, plus noise, and whether it was drawn just now.

    It is None if the charter does not hide it. The noise is drawn only once, and the run stores the result. A second
    draw after a restart would reveal more. `drawn` is the first draw, if the member's script has made it.
    """
    noise = ExampleNoise.of(charter, os.urandom)
    if noise is None or not charter.hides_examples:
        return None, False
    kept = kept_count(home.run_path, charter.hash())
    return kept or drawn or noise.draw_count(data.count()), kept is None


def trainer_of(
    home: Home,
    charter: Charter,
    task: Task,
    data: Data,
    seed: int = 0,
    count: int | None = None,
    *,
    is_count_new: bool = False,
) -> Trainer:
    """Return the trainer of a member's peer; `seed` is its random seed, and the count is from `noisy_count`.

    Raises:
        InvalidConfig: the terms conflict with each other, the task or the data; or `device` is not here.
    """
    verify_copies(task, data)
    noise = ExampleNoise.of(charter, os.urandom, count, is_count_new=is_count_new)
    device = CPU if isinstance(task, ScriptLoop) else device_of(home.config.device)  # A GPU is the script's.
    sums, folder = SumTerms.of(charter), home.charter_path.parent
    return make_trainer(task, data, charter.training, charter.averaging, seed, noise, device, sums=sums, folder=folder)


def member_weight(charter: Charter, count: int) -> int:
    """Return the weight of a member with this count of examples, in units of 1 / WEIGHT_ONE.

    Raises:
        InvalidConfig: the count is above `averaging.samples_max`. If the charter hides examples, it is cut off there.
    """
    most = charter.averaging.samples_max
    if charter.hides_examples and most is not None:
        count = min(count, most)
    return weight_for(charter.averaging, count)
