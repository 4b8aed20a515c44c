"""The code that a trial has run, in the trial's folder. It leaves that only by `p2pfl propose --send-script`."""

from pathlib import Path

from pydantic import Field, ValidationError

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import SCRIPT_FILE, ScriptPack, parse_pack
from p2pfl.core.settings import Settings
from p2pfl.node.disk.script_files import limited_bytes
from p2pfl.node.disk.store import KEY_MODE, write_atomic

ORIGIN_FILE = "script-origin.json"


class Origin(Settings):
    """What a trial has found of its project's files. Their names are relative to the root.

    Attributes:
        folder: the project's root.
        problem: why the trial has no `SCRIPT_FILE`, if so.
        modules: the file of each local module, by the name under which it is imported.
        doubtful: the packed modules that git ignores, that only their owner may read, or that only some sites used.
        own: the used files that are each site's own by default, and the folders of large datasets.
        written: the files and folders that the trial has changed.
        others: the further files that were read, with their SHA-256; or only listed, without it.
        needs: the top-level modules that each packed one imports.
        named_by: for each packed module that no copy has used, those whose import statements name it.
        span: when the trial began and ended, in seconds since 1970.
    """

    folder: str = ""
    problem: str = ""
    modules: dict[str, str] = Field(default_factory=dict)
    doubtful: tuple[str, ...] = ()
    own: tuple[str, ...] = ()
    written: tuple[str, ...] = ()
    others: dict[str, str] = Field(default_factory=dict)
    needs: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    named_by: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    span: tuple[float, float] = (0, 0)


def store_script(trial: Path, pack: ScriptPack, origin: Origin) -> None:
    """Store a trial's modules. Raises `InvalidConfig` if no job can carry them."""
    write_atomic(trial / SCRIPT_FILE, pack.content("--send-script"), KEY_MODE)
    write_atomic(trial / ORIGIN_FILE, origin.model_dump_json().encode(), KEY_MODE)


def store_problem(trial: Path, problem: str) -> None:
    """Store why no job can carry a trial's code. The trial itself is none the worse."""
    origin = Origin(problem=problem.encode(errors="replace").decode())
    write_atomic(trial / ORIGIN_FILE, origin.model_dump_json().encode(), KEY_MODE)


def stored_script(trial: Path) -> tuple[ScriptPack, Origin]:
    """Return what `store_script` has stored. Raises `InvalidConfig` if the trial has no code that a job can carry."""
    try:
        origin = Origin.model_validate_json((trial / ORIGIN_FILE).read_bytes())
    except OSError, ValidationError:
        raise InvalidConfig(f"--send-script: {trial} is no trial with stored code; run the trial again") from None
    if origin.problem:
        raise InvalidConfig(f"{origin.problem}; then run the trial again")
    return parse_pack(limited_bytes(trial / SCRIPT_FILE), str(trial / SCRIPT_FILE)), origin
