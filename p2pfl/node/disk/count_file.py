"""Stores a member's noisy count of examples (`p2pfl.core.example_privacy`) for all of a training.

The budget pays for one count, and others could average the noise out of several. So the first is kept, even if the data
changes. It is stored before the upload log is created, without which a peer sends nothing.
"""

from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.state_file import recovery_advice
from p2pfl.node.disk.store import has_record, make_folder, replace_durably
from p2pfl.node.disk.upload_log import UPLOAD_LOG_FILE, read_owner

COUNT_FILE = "count"
"""In the state folder."""
_MAX_BYTES = 32


def kept_count(run: Path, charter: bytes) -> int | None:
    """Return the count with which a run folder began under a charter; None if it has not begun.

    Raises:
        InvalidConfig: the training has begun, and the count is missing or damaged.
    """
    folder = run / STATE_FOLDER
    owner = read_owner(folder)
    if owner is None or owner.charter != charter.hex():
        # There is no upload log, or it is damaged or of another charter. The peer refuses such a log when it opens it.
        return None
    try:
        with (folder / COUNT_FILE).open("rb") as file:
            line = file.read(_MAX_BYTES)
    except OSError:
        line = b""
    is_whole_number = line.endswith(b"\n") and line[:-1].isdigit()
    if not is_whole_number or int(line) == 0:
        raise InvalidConfig(
            f"{folder / COUNT_FILE}: the noisy number of examples is missing or damaged, and a second one would exceed "
            f"the privacy budget; {recovery_advice(folder)}"
        )
    return int(line)


def keep_count(run: Path, charter: bytes, count: int) -> None:
    """Store the count of a training that begins. The caller must hold the lock of the run folder.

    Raises:
        InvalidConfig: another process has begun with another count meanwhile.
        StoreFailed: the count cannot be written.
    """
    folder = run / STATE_FOLDER
    if not has_record(folder / UPLOAD_LOG_FILE):
        make_folder(folder)
        replace_durably(folder / COUNT_FILE, [f"{count}\n".encode()])
    elif kept_count(run, charter) not in (None, count):
        raise InvalidConfig(f"{run}: another process began this training meanwhile; start the peer again")
