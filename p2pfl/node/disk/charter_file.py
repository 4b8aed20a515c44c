"""The charter's file: read and written as TOML."""

import tomllib
from pathlib import Path

import tomlkit

from p2pfl.core.charter import BaseCharter, Charter, ConsortiumCharter, Member
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE
from p2pfl.core.script_pack import SCRIPT_FILE
from p2pfl.core.settings import parse_toml, validate
from p2pfl.core.terms.shared import TOTALS_FILE
from p2pfl.crypto.identity import public_key
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.disk.addresses import check_address
from p2pfl.node.disk.store import read_text, write_atomic
from p2pfl.node.network.addresses import parse

CHARTER_FILE = "charter.toml"
INITIAL_FILE = "initial.safetensors"


def load_charter(path: Path) -> Charter:
    """Read the charter of a training, or its draft. Does not check its signatures; `open_federation` does.

    Raises:
        InvalidConfig: the file is missing, an entry is wrong, or the charter has no task.
    """
    return parse_charter(read_text(path, "the charter"), str(path))


def parse_charter(text: str, where: str) -> Charter:
    """Read the charter of a training from its TOML; `where` is what errors call it.

    Raises:
        InvalidConfig: an entry is wrong, or the charter has no task.
    """
    charter = parse_any_charter(text, where)
    if not isinstance(charter, Charter):
        raise InvalidConfig(
            f"{where}: has no task: this consortium trains only in jobs; use `p2pfl serve`, and --job for a model"
        )
    return charter


def load_any_charter(path: Path) -> Charter | ConsortiumCharter:
    """Read a consortium's charter or its draft, with a task or without.

    Raises:
        InvalidConfig: the file is missing, or an entry is wrong.
    """
    return parse_any_charter(read_text(path, "the charter"), str(path))


def parse_any_charter(text: str, where: str) -> Charter | ConsortiumCharter:
    """Read a consortium's charter from its TOML, with a task or without; `where` is what errors call it.

    Raises:
        InvalidConfig: an entry is wrong.
    """
    values = parse_toml(text, where)
    charter: Charter | ConsortiumCharter
    has_no_training = values.keys() <= ConsortiumCharter.model_fields.keys()
    if "name" in values and has_no_training:
        charter = validate(ConsortiumCharter, values, where)
    else:
        charter = validate(Charter, values, where)
    for member in charter.members:
        _check_peer_id(member, where)
        for address in member.addresses:
            check_address(address, f"{where}: members.{member.name}.addresses")
    for relay in charter.relays or ():
        check_address(relay, f"{where}: relays")
        parsed = parse(relay)
        if parsed.peer is None or parsed.relay or parsed.peer in charter.roster():
            raise InvalidConfig(
                f"{where}: relays: {relay!r} must be ADDRESS/p2p/PEER-ID, with the id of a relay that is not a member"
            )
    return charter


def _check_peer_id(member: Member, where: str) -> None:
    try:
        public_key(member.peer_id)  # type: ignore[arg-type]
    except InvalidConfig as error:
        raise InvalidConfig(f"{where}: members.{member.name}.peer_id: {error}") from error


def save_charter(path: Path, charter: BaseCharter) -> None:
    """Write a charter to a file that `load_charter` reads.

    Raises:
        InvalidConfig: the file cannot be written.
    """
    write_atomic(path, render_charter(charter).encode())


def render_charter(charter: BaseCharter) -> str:
    """Return the charter as TOML.

    Raises:
        InvalidConfig: the TOML would be read back differently.
    """
    document = tomlkit.document()
    document.add(
        tomlkit.comment("A federation's charter: what all members agree on. `p2pfl charter show` explains it.")
    )
    values = charter.model_dump(mode="json", exclude_none=True)
    members = values.pop("members")
    signatures = values.pop("signatures")
    salts = values.pop("salts")
    values["security"] = values.pop("security")  # after the task and the training, which people look for first
    for key, value in values.items():
        document.add(key, tomlkit.item(value))
    tables = tomlkit.aot()
    for member in members:
        tables.append(tomlkit.item(member))
    if members:
        document.add("members", tables)
    if signatures:
        document.add("signatures", tomlkit.item(signatures))
    if salts:
        document.add("salts", tomlkit.item(salts))
    text = tomlkit.dumps(document)
    # If tomlkit ever writes tables so that tomllib reads them differently, it must show here, not at another member.
    if tomllib.loads(text).get("members", []) != members:
        raise InvalidConfig("this charter cannot be written as TOML")
    return text


def files_of(draft: BaseCharter) -> dict[str, str]:
    """Return the files that a draft refers to, with their SHA-256: the initial model, its code, totals and inputs."""
    if not isinstance(draft, Charter):
        return {}
    files = {draft.model.file: draft.model.sha256, **code_files(draft)}
    if draft.shared is not None and draft.shared.totals is not None:
        files[TOTALS_FILE] = draft.shared.totals
    if draft.model.inputs is not None:
        files[INPUTS_FILE] = draft.model.inputs
    if draft.script is not None:
        files[SCRIPT_FILE] = draft.script.sha256
    return files


def code_files(charter: Charter) -> dict[str, str]:
    """Return the files of a user's task and algorithm, with their SHA-256; empty if only p2pfl's own code runs."""
    task = charter.task
    of_task = {} if task.source in BUILT_IN else {task.source.rpartition(":")[0]: task.sha256}
    return of_task | charter.training.files
