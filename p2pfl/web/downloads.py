"""Hands out files. A job's model, a survey's values and their passport are what `p2pfl export` writes, or refuses."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO
from urllib.parse import quote

from starlette.responses import FileResponse, Response, StreamingResponse

from p2pfl.node.consortium.audit_file import PASSPORT_SUFFIX
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.disk.tensor_file import PIECE_BYTES


@dataclass(frozen=True)
class Export:
    """A download that is what `p2pfl export` writes to the file `name`, or else the passport beside that."""

    name: str
    own_statistics: bool | None = None
    is_passport: bool = False
    best: bool = False
    finetuned: bool = False

    @property
    def file(self) -> str:
        """The download's name."""
        return self.name + PASSPORT_SUFFIX if self.is_passport else self.name

    def of_job(self, job_id: str) -> Export:
        """Return it with a name such as `model-1a2b3c4d.safetensors`."""
        name = Path(self.name)
        return replace(self, name=f"{name.stem}-{job_id[:8]}{name.suffix}")

    def response(self, job: JobHandle) -> Response:
        """Write the file, and send it. This may load torch, and run the code of the job's task."""
        from p2pfl.models.export import Choice, write_result  # noqa: PLC0415 - only downloads need models

        member = job.consortium.file.home.path
        choice = Choice(finetuned=self.finetuned, best=self.best, own_statistics=self.own_statistics)
        # The open file outlives its folder, so nothing stays behind if the browser goes away.
        with TemporaryDirectory(prefix="download-", dir=job.finished().folder) as folder:
            # The job's page has the warnings.
            write_result(member, job, Path(folder, self.name), choice, lambda _: None, passport=self.is_passport)
            opened = Path(folder, self.file).open("rb")  # noqa: SIM115 - `_pieces` closes it
        size = {"content-length": str(os.fstat(opened.fileno()).st_size)}
        return StreamingResponse(_pieces(opened), headers=_headers(self.file) | size)


def _pieces(file: BinaryIO) -> Iterator[bytes]:
    with file:
        yield from iter(partial(file.read, PIECE_BYTES), b"")


def download(name: str, source: Path | Callable[[], bytes]) -> Response:
    """Return a file to save, from a path or from what makes its content."""
    if isinstance(source, Path):
        return FileResponse(source, 200, _headers(name))
    return Response(source(), 200, _headers(name))


def _headers(name: str) -> dict[str, str]:
    # Never as its own type: a browser would run a page that another member has sent as a task.
    return {
        "content-type": "application/octet-stream",
        "content-disposition": f"attachment; filename*=utf-8''{quote(name)}",
    }
