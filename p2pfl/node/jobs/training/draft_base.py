"""Decides by a start file's header whether its frozen base travels with a proposal, or is named by its hash."""

import json
import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import size_text
from p2pfl.gossip.consortium.limits import MAX_OPEN_BYTES
from p2pfl.learning.starting_point import KINDS, weight_files
from p2pfl.node.disk.frozen_base import base_in, base_text, large_frozen, write_without
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.tensor_file import tensors_in
from p2pfl.node.jobs.kind import Request
from p2pfl.node.jobs.training.job_file import JobFile

LARGE_BASE_BYTES = 20 * 10**6
"""From this size on, a base that travels gets the advice to name it by its hash. A guess."""


@contextmanager
def proposed_start(
    request: Request, given: JobFile, *, is_script: bool
) -> Iterator[tuple[Path | None, Callable[[str], None]]]:
    """Yield the proposer's start file, or a temporary copy without its base; and a `tell` that names the former.

    Raises:
        InvalidConfig: what must travel is too large, or a base by hash does not suit the job.
    """
    start = None if given.start is None else request.beside / given.start
    if start is None or not is_script:  # A task may use only a part of its checkpoint, so the size tells nothing yet.
        if given.base_by_hash:
            raise InvalidConfig("the job: base_by_hash applies only to scripts, with --like TRIAL or --start FILE")
        yield start, request.tell
        return
    constant = given.constant or ()
    is_wanted = given.base_by_hash or _initial_bytes(start, constant) > MAX_OPEN_BYTES
    names = large_frozen(start, given.constant) if is_wanted and start.is_file() else set()
    if (size := _initial_bytes(start, constant, without=names)) > MAX_OPEN_BYTES:
        raise InvalidConfig(
            f"{start}: {size_text(size)} of it would travel with the job, and a member's open proposals may have "
            f"{size_text(MAX_OPEN_BYTES)}; freeze more of the model before p2pfl.save_model, as LoRA does"
        )
    if not names:
        if given.base_by_hash and not base_in(start):
            raise InvalidConfig(
                f"{start}: has no frozen tensor of over 1 MiB; freeze the base before p2pfl.save_model, or leave "
                "--base-by-hash out"
            )
        if (of_base := _base_bytes(start, given.constant)) >= LARGE_BASE_BYTES:
            request.tell(
                f"the frozen base of {size_text(of_base)} is sent to each member; if all can load it themselves, "
                "propose with --base-by-hash, which sends only its hashes"
            )
        yield start, request.tell
        return
    with TemporaryDirectory(dir=request.files.parent) as folder:
        copy = Path(folder, start.name).absolute()
        write_without(start, names, copy)
        request.tell(f"the base is not sent, so each member's script must load it: {base_text(base_in(copy))}")
        request.tell(f"the other tensors are sent to all members: {size_text(size)}")
        yield copy, lambda line: request.tell(line.replace(str(copy), str(start)))


def _base_bytes(start: Path, constant: Collection[str] | None) -> int:
    """Return the size of the tensors that hashes could replace."""
    with suppress(InvalidConfig):  # It may be a folder, or a file of another format.
        tensors = tensors_in(start)
        return sum(tensors[name].end - tensors[name].start for name in large_frozen(start, constant))
    return 0


def _initial_bytes(start: Path, constant: Collection[str], without: Collection[str] = ()) -> int:
    """Return the size of the initial model, which has tied tensors once, and trained ones in at least 32 bits."""
    size = 0
    for file in weight_files(start):
        kinds = json.loads(metadata_in(file).get(KINDS, "{}"))
        unchanged = {*kinds.get("frozen", ()), *constant}
        with suppress(InvalidConfig):  # Loading the file says what is wrong with it.
            tensors = tensors_in(file)
            size += file.stat().st_size
            for name, tensor in tensors.items():
                if name in without or name in kinds.get("tied", ()):
                    size -= tensor.end - tensor.start
                elif tensor.dtype in ("F16", "BF16") and name not in unchanged:
                    size += 2 * math.prod(tensor.shape)
    return size
