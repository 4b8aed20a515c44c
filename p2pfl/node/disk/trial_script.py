"""The code that a trial has run, in the trial's folder. It leaves that only by `p2pfl propose --send-script`."""

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib import metadata
from pathlib import Path

from pydantic import ValidationError

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import SCRIPT_FILE, Package, ScriptPack, parse_pack
from p2pfl.core.settings import Settings
from p2pfl.node.disk.script_files import limited_bytes
from p2pfl.node.disk.store import KEY_MODE, write_atomic

ORIGIN_FILE = "script-origin.json"


class Origin(Settings):
    """The script's `folder`, and the `problem` for which the trial has no `SCRIPT_FILE`, if any."""

    folder: str = ""
    problem: str = ""


def store_script(trial: Path, folder: Path, collect: Callable[[], ScriptPack]) -> None:
    """Store what `collect` returns. If no job can carry that, store why: the trial itself is none the worse."""
    try:
        origin = Origin(folder=str(folder)).model_dump_json()
        write_atomic(trial / SCRIPT_FILE, collect().content("--send-script"), KEY_MODE)
    except (InvalidConfig, ValueError) as error:  # A name or an argument may be no Unicode.
        origin = Origin(problem=str(error).encode(errors="replace").decode()).model_dump_json()
    write_atomic(trial / ORIGIN_FILE, origin.encode(), KEY_MODE)


def script_of_trial(
    trial: Path, further: Sequence[Path], tell: Callable[[str], None], *, with_arguments: bool
) -> ScriptPack:
    """Return a trial's code with further files, which are named from the script's folder if they lie below it.

    Raises:
        InvalidConfig: the trial has no code that a job can carry, or a further file cannot be read.
    """
    try:
        origin = Origin.model_validate_json((trial / ORIGIN_FILE).read_bytes())
    except OSError, ValidationError:
        raise InvalidConfig(f"--send-script: {trial} is no trial with stored code; run the trial again") from None
    if origin.problem:
        raise InvalidConfig(f"{origin.problem}; then run the trial again")
    pack = parse_pack(limited_bytes(trial / SCRIPT_FILE), str(trial / SCRIPT_FILE))
    folder = Path(origin.folder)
    for name, content in pack.files.items():
        with suppress(InvalidConfig):  # The trial may come from another machine.
            if limited_bytes(folder / name) != content:
                tell(f"WARNING: {name} has changed since the trial, and the job gets it as the trial ran it")
    files = dict(pack.files)
    for path in further:
        below = (each for each in (Path(os.path.abspath(path)), path.resolve()) if each.is_relative_to(folder))  # noqa: PTH100
        name = next((each.relative_to(folder).as_posix() for each in below), path.name)
        content = limited_bytes(path)
        if files.setdefault(name, content) != content:
            raise InvalidConfig(f"--with {path}: the job has another file named {name}; rename it, or leave it out")
    arguments = pack.arguments if with_arguments else None
    return replace(pack, files=files, packages=_with_names(pack.packages), arguments=arguments)


def _with_names(packages: Sequence[Package]) -> tuple[Package, ...]:
    """Add the names under which these modules are installed. That reads all metadata, so no trial waits for it."""
    distributions = metadata.packages_distributions() if packages else {}
    named = []
    for package in packages:
        named.append(package)
        with suppress(KeyError, ValueError, metadata.PackageNotFoundError):
            [name] = set(distributions[package.module])
            version = package.version or metadata.version(name)
            named[-1] = Package(module=package.module, name=name, version=version, is_optional=package.is_optional)
    return tuple(named)
