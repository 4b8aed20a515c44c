"""Drafts the charter of a real training with the settings of a scenario, for `p2pfl charter from`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.table_terms import TableTerms
from p2pfl.lab.settings.charter_terms import draft_terms
from p2pfl.lab.settings.own_table import OWNERS, drafted_columns, path_and_target
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.setup import Setup
from p2pfl.learning.loading.class_files import is_own
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.charter.noise_terms import SCALES_ARE_SEEN
from p2pfl.node.disk.store import read_bytes, write_atomic
from p2pfl.tables.draft import with_scales
from p2pfl.tables.read_options import options_of


def draft_from(scenario: Scenario, folder: Path, seed: int, tell: Callable[[str], None]) -> tuple[Charter, list[str]]:
    """Return a draft, and a line for each setting that it lacks. Its model and a user's task are put into `folder`.

    Args:
        scenario: the scenario.
        folder: the draft's folder.
        seed: the seed of the initial model.
        tell: is called with lines on what the user should review.

    Raises:
        InvalidConfig: real peers do not support a setting, or the task cannot be used; then nothing is written.
    """
    steps = Setup(scenario).steps if scenario.training.epochs else scenario.training.local_steps
    terms, left_out = draft_terms(scenario, steps)
    table = _table(scenario, tell) if scenario.data.task == "tabular" else None
    # Each real member has only its own rows.
    settings = {key: value for key, value in scenario.data.settings.items() if table is None or key != OWNERS}
    with _task_in(folder, scenario.data.task) as source:
        charter = draft_charter(folder, scenario.name, source, terms, seed, table, settings, tell=tell)
    if names := sorted({name for edge in charter.averaging.edges for name in edge}):
        tell(f"averaging.edges links members named {', '.join(names)}; join with these names, or change them there")
    return charter, left_out


def _table(scenario: Scenario, tell: Callable[[str], None]) -> TableTerms:
    """Draft the columns. Members will see them, so unlike the simulation's they have no rare values or exact means."""
    settings = scenario.data.settings
    path, _ = path_and_target(settings)
    options = options_of(settings)
    drafted = drafted_columns(settings, stays_here=False)
    for note in (*drafted.review, SCALES_ARE_SEEN):
        tell(f"- {note}")
    tell(f"the columns' ranges and values come from {path}; all members will see them")
    return validate(TableTerms, with_scales(drafted.terms.model_dump(exclude_none=True), path, options), str(path))


@contextmanager
def _task_in(folder: Path, task: str) -> Iterator[str]:
    """Yield the task's name in a charter. A user's file is copied into `folder`, and removed again after an error."""
    if not is_own(task):
        yield task
        return
    file, _, name = task.rpartition(":")
    content = read_bytes(Path(file), "the task's file")
    copy = folder / Path(file).name
    if copy.exists():
        if read_bytes(copy, "the task's file") != content:
            raise InvalidConfig(f"{copy}: exists already, and differs from {file}; name another folder")
        yield f"{copy.name}:{name}"
        return
    is_new_folder = not folder.exists()
    folder.mkdir(parents=True, exist_ok=True)
    write_atomic(copy, content)
    try:
        yield f"{copy.name}:{name}"
    except BaseException:
        copy.unlink()
        if is_new_folder:
            with suppress(OSError):
                folder.rmdir()
        raise
