"""The values in a survey's folder: those that the member's script has handed over, and the union."""

from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import Lists
from p2pfl.core.survey import MAX_BYTES, SurveyTerms, lists_content, parse_lists
from p2pfl.node.disk.run_files import OWN_VALUES, RUN_FOLDER
from p2pfl.node.disk.store import KEY_MODE, write_atomic
from p2pfl.node.jobs.survey.entries import entries_in, size_for

AGREED = f"{RUN_FOLDER}/agreed"
"""Is there once all members have shown that they have the stored total."""
OVERFLOWED = f"{RUN_FOLDER}/overflowed"
"""Is there if the total could not be read. `--like` then takes the next size."""


def read_lists(path: Path) -> Lists:
    """Return the values in a file. Raises `InvalidConfig` if it cannot be read, or has something else."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise InvalidConfig(
            f"{path}: cannot read a survey's values ({error.strerror}); p2pfl export FOLDER FILE --job JOB writes them"
        ) from error
    return parse_lists(content, str(path))


def lists_for_trial(path: Path) -> Lists:
    """Return `read_lists`, and also raise `InvalidConfig` if a list has both texts and numbers."""
    lists = read_lists(path)
    for name, values in lists.items():
        if len(examples := {type(value): value for value in values}) > 1:
            raise InvalidConfig(
                f"{path}: {name!r} has texts such as {examples[str]!r:.40} and numbers such as {examples[int]}; let "
                "the script map them to the same texts or numbers at all members, and propose another survey"
            )
    return lists


def own_values(folder: Path) -> Lists | None:
    """Return what this member's script has handed over; None if it has not."""
    return read_lists(folder / OWN_VALUES) if (folder / OWN_VALUES).exists() else None


def hand_over(folder: Path, lists: Lists, terms: SurveyTerms) -> None:
    """Let the job's process send these values, or compare them with those that it has. Hold the script's lock.

    Raises:
        InvalidConfig: they do not fit the terms, or differ from the earlier ones.
    """
    verify_fits(lists, terms)
    earlier = own_values(folder)
    if earlier is None:
        write_atomic(folder / OWN_VALUES, lists_content(lists), KEY_MODE)
    elif changed := [name for name in terms.lists if set(earlier.get(name, ())) != set(lists.get(name, ()))]:
        raise InvalidConfig(
            f"the values of {changed[0]!r} are not those that this member has given to the survey, which keeps the "
            "first, since a second sum would show the difference; for the new ones, propose another survey"
        )


def verify_fits(lists: Lists, terms: SurveyTerms) -> None:
    """Raise `InvalidConfig` unless a member has exactly the survey's lists, and the table holds its values."""
    if missing := [name for name in terms.lists if name not in lists]:
        raise InvalidConfig(
            f"the survey asks for the list {missing[0]!r}, which this script does not make; use the script that it was "
            "proposed for, and if that selects columns by their type, read this one with dtype="
        )
    if unlisted := sorted(lists.keys() - set(terms.lists)):
        raise InvalidConfig(f"the survey does not ask for the list {unlisted[0]!r}; leave it out")
    if (entries := entries_in(lists)) > terms.size:
        raise InvalidConfig(
            f"this member's values take {entries:,} entries, and the survey has size = {terms.size}; "
            f"{step_for(entries)}"
        )


def step_for(entries: int) -> str:
    """Return how to get a survey for so many entries."""
    if (size := size_for(entries)) is None:
        return "that is the largest table, so hash the column with the most values, or survey it apart with --set lists"
    return f"have it proposed again with --set size={size}"
