"""Tells the member's folder that a script has run to its end. Until then, each start repeats the job's last step.

Scripts save after their last step, when `join` is closed. So the report waits for the program's exit, or its next
`join` for that member. In doubt none is sent: a needless step costs little, and a stale file would be deployed.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from p2pfl.script.links.link import Resumable
from p2pfl.script.mistakes.end_check import EndCheck, is_deployed
from p2pfl.script.mistakes.written_files import NO_MODELS, entries_in
from p2pfl.script.role import own_output
from p2pfl.script.warning import Mistake, warn

STALE_FILES = Mistake(
    "stale-files",
    "the script has repeated the job's last step without saving the result, so its files are not the final ones",
    "save the model after the loop too, or write the result with p2pfl export",
)
_DEPTH = 4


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
        self._earlier_files = _output_files()

    def note_chosen(self, paths: Iterable[Path]) -> None:
        """Note files or folders that a trainer replaces only by a better model. They may outlast the repeated step."""
        chosen = {path.resolve() for path in paths}
        self._earlier_files = {each for each in self._earlier_files if chosen.isdisjoint([each[0], *each[0].parents])}

    def send(self) -> None:
        """Report the end of a program that has had no uncaught error."""
        if self._link is None or not self.has_result:
            return
        has_saved = None
        if self.check is not None:
            self.check.run()
            if self.check.has_only_local:  # The corrected script repeats the last step, and saves the result.
                return
            if self.is_repeat or self.has_open_pass:
                has_saved = self.check.has_saved_result
        # The check knows neither a trainer's files, nor a remote script's earlier ones, nor every format.
        if has_saved is None and self._earlier_files:
            has_saved = not _output_files() <= self._earlier_files
        # Files such as `best.pt` and `epoch-3.pt` are older on purpose, but `model.pt` is the one that gets deployed.
        deployed = {each for each in self._earlier_files if is_deployed(each[0])}
        if deployed and deployed & _output_files():
            has_saved = False
        if self.is_repeat and has_saved is False:
            warn(STALE_FILES)
        elif has_saved or not self.has_open_pass:
            self._link.note_end()


def _output_files() -> set[tuple[Path, int]]:
    """Return the files in the job's own output folder that may have a model, each with the time of its last change."""
    output = own_output()
    files = set()
    for path in [] if output is None else entries_in({output: _DEPTH}):
        with suppress(OSError):
            if path.is_file() and path.suffix not in NO_MODELS and "tfevents" not in path.name:
                files.add((path, path.stat().st_mtime_ns))
    return files
