"""The terms under which a row can show past the noise, so that no epsilon bounds it."""

from p2pfl.core.charter import Charter


def mixes_rows(charter: Charter) -> bool:
    """Return whether one row can change how other rows are used, which noise for single rows does not cover.

    That is so in versions 1 and 2 of the built-in task `tabular`. They choose the held-out rows by position, and one
    cell can make them refuse the whole table.
    """
    return charter.task.source == "tabular" and not charter.task.is_tabular_3


def bypasses_noise(charter: Charter) -> bool:
    """Return whether a proposer can learn a cell of a table in a way that the noise does not cover.

    With the setting `privacy.examples.samples_min`, others learn how many rows a member trains on. The proposer chooses
    the target and its classes, and so can make that number depend on one person's cell.
    """
    shows_count = charter.example_budget is not None and not charter.hides_examples
    return mixes_rows(charter) or (charter.task.is_tabular_3 and shows_count)


def bypasses_local_noise(charter: Charter) -> bool:
    """Return whether a row can show past DP-SGD. In a window, the number of steps can depend on a row."""
    return bool(charter.training.window) or bypasses_noise(charter)
