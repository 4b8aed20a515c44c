"""Tells the member's folder that a script has run to its end. Until then, each start repeats the job's last step.

Scripts save after their last step, when `join` is closed. So the report waits for the program's exit, or its next
`join` for that member. In doubt none is sent: a needless step costs little, and a stale file would be deployed.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from p2pfl.script.links.link import Resumable
from p2pfl.script.mistakes.end_check import EndCheck, Saved, is_deployed
from p2pfl.script.mistakes.written_files import NO_MODELS
from p2pfl.script.role import own_output
from p2pfl.script.warning import Mistake, warn

STALE_FILES = Mistake(
    "stale-files",
    "the script has repeated the job's last step without saving the result, so its files are not the final ones",
    "save the model after the loop too, or write the result with p2pfl export",
)


class EndReport:
    """Outlives its `join`, and so holds no model.

    Attributes:
        is_repeat: whether the script has joined after the last round, and repeats its last step.
        has_result: whether its last step has loaded the job's result, and no error has left `join` since.
        has_open_pass: whether a pass of its loop has not ended. `break` and `sys.exit` look alike there.
        check: knows which models the script's files have.
    """

    def __init__(self, link: Resumable | None) -> None:
        self._link = link
        self.is_repeat = False
        self.has_result = False
        self.has_open_pass = False
        self.check: EndCheck | None = None
        self._earlier_files: set[tuple[Path, int]] = set()

    def note_repeat(self) -> None:
        self.is_repeat = True
        self._earlier_files = _deployed_files()

    def note_chosen(self, paths: Iterable[Path]) -> None:
        """Note files that a trainer replaces only by a better model. They may outlast the repeated step."""
        chosen = {path.resolve() for path in paths}
        self._earlier_files = {each for each in self._earlier_files if each[0] not in chosen}

    def send(self) -> None:
        """Report the end of a program that has had no uncaught error."""
        if self._link is None or not self.has_result:
            return
        saved = Saved() if self.check is None else self.check.run()
        if saved.is_wrong:  # The corrected script repeats the last step, and saves the result.
            return
        if self._earlier_files & _deployed_files() and not saved.is_accepted:
            warn(STALE_FILES)
        elif not self.has_open_pass or saved.has_result or self.is_repeat:
            self._link.note_end()


def _deployed_files() -> set[tuple[Path, int]]:
    """Return each `model.*` in the job's own output folder, with the time of its last change."""
    output = own_output()
    files = set()
    for path in () if output is None else output.resolve().glob("model.*"):
        with suppress(OSError):
            if is_deployed(path) and path.is_file() and path.suffix not in NO_MODELS:
                files.add((path, path.stat().st_mtime_ns))
    return files
