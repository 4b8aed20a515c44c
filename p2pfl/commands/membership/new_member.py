"""Creates a member's folder for `p2pfl init`, `invite` and `join`, and asks on a terminal for what no option gave.

The folder, a `Home` in the code, holds the member's private key and its settings, `peer.toml`. These name the member's
table and two kinds of addresses: the peer *listens* at local ones, and *announces* those that other members dial.
"""

import inspect
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pfl.commands.common import say
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted, quoted

if TYPE_CHECKING:
    from p2pfl.crypto.identity import Identity
    from p2pfl.node.disk.home import Home

Listen = Annotated[
    list[str] | None,
    typer.Option(help="The address on which this peer listens, e.g. /ip4/0.0.0.0/tcp/4001. Repeatable."),
]
Announce = Annotated[
    list[str] | None,
    typer.Option(
        help="The address at which others reach this peer, e.g. /dns/peer.bank-a.example/tcp/4001. Repeatable."
    ),
]
AskPassphrase = Annotated[
    bool, typer.Option("--passphrase", help="Ask for a passphrase, and encrypt the private key with it.")
]
PassphraseFile = Annotated[
    Path | None,
    typer.Option(help="Encrypt the private key with the passphrase in this file, which needs mode 0600."),
]
DataFile = Annotated[
    Path | None, typer.Option(help="This member's table: CSV, Excel or Parquet. Its data stays on this machine.")
]


@dataclass(frozen=True)
class MemberOptions:
    """The options that all commands share which create a member's folder."""

    data: DataFile = None
    listen: Listen = None
    announce: Announce = None
    passphrase: AskPassphrase = False
    passphrase_file: PassphraseFile = None


def with_member_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options of `MemberOptions`, in the place of its parameter `given`.

    Typer makes an option of each parameter in a signature. So the wrapper shows it one parameter for each field, and
    gathers their values into the one `MemberOptions` that the command takes.
    """
    signature = inspect.signature(command)
    options = [
        inspect.Parameter(each.name, inspect.Parameter.KEYWORD_ONLY, default=each.default, annotation=each.type)
        for each in fields(MemberOptions)
    ]

    @wraps(command)
    def wrapper(**values: Any) -> None:
        given = MemberOptions(**{option.name: values.pop(option.name) for option in options})
        command(given=given, **values)

    shown: list[inspect.Parameter] = []
    for parameter in signature.parameters.values():
        if parameter.name == "given":
            shown += options
        else:
            shown.append(parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY))
    wrapper.__signature__ = signature.replace(parameters=shown)  # type: ignore[attr-defined]  # typer reads it
    return wrapper


def answered(given: str | None, question: str, option: str, choices: Sequence[str] = ()) -> str:
    """Return what an option gave, or ask for it on a terminal.

    Raises:
        InvalidConfig: there is no terminal.
    """
    if given:
        return given
    if not sys.stdin.isatty():
        missing = f"{option} is missing; {question}"
        raise InvalidConfig(f"{missing}: {', '.join(choices)}" if choices else missing)
    if not choices:
        return str(typer.prompt(question)).strip()
    answer = ""
    while answer not in choices:
        answer = str(typer.prompt(f"{question} ({', '.join(choices)})")).strip()
    return answer


def create_member(path: Path, given: MemberOptions) -> "tuple[Home, Identity]":
    """Create a member's folder with its key and its settings. The folder's name is the member's.

    Raises:
        InvalidConfig: a setting is wrong, or the folder exists.
    """
    from p2pfl.core.config import PeerConfig
    from p2pfl.core.settings import validate
    from p2pfl.node.disk.home import create_home, with_multiaddresses

    values: dict[str, Any] = {"name": path.name, **address_settings(given.announce, given.listen, home=None)}
    if given.passphrase_file is not None:
        values["passphrase_file"] = str(given.passphrase_file.resolve())
    if given.data is not None:
        values["data"] = {"path": data_path(path, given.data)}
    chosen = {key: value for key, value in values.items() if value}
    config = with_multiaddresses(validate(PeerConfig, chosen, "p2pfl init"), "p2pfl init")
    return create_home(path, config, _new_passphrase(path, given))


def _new_passphrase(path: Path, given: MemberOptions) -> bytes | None:
    """Return the passphrase for a new key; None if the key is not to be encrypted."""
    from p2pfl.node.disk.key_files import ask_passphrase

    if given.passphrase and given.passphrase_file is not None:
        raise InvalidConfig("--passphrase asks for what --passphrase-file gives; leave one of them out")
    if given.passphrase_file is not None:
        return ask_passphrase(given.passphrase_file, path)
    if not given.passphrase:
        return None
    return str(typer.prompt("passphrase", hide_input=True, confirmation_prompt=True)).encode()


def data_path(home: Path, data: Path) -> str:
    """Return the path of a table as it stands in a member's `peer.toml`: relative to the folder."""
    return os.path.relpath(data.resolve(), home.resolve())


def open_member(path: Path, given: MemberOptions) -> "Home":
    """Return a member's folder with these settings. It is created if it does not exist; see `create_member`.

    Raises:
        InvalidConfig: a setting is wrong, or an address is missing.
    """
    from p2pfl.node.disk.home import CONFIG_FILE, open_home

    home = open_home(path) if (path / CONFIG_FILE).exists() else None
    if not given.announce and (home is None or not home.config.announce):
        question = "address at which the others reach this peer, e.g. /dns/peer.bank-a.example/tcp/4001"
        given = replace(given, announce=[answered(None, question, "--announce")])
    if home is None:
        home, _ = create_member(path, given)
    else:
        home = _updated_member(home, path, given)
    for warning in path_warnings(home, given):
        say(warning)
    if given.data is not None:
        confirm_dialect(home)
    return home


def path_warnings(home: "Home", given: MemberOptions) -> Iterator[str]:
    """Yield a warning for each stored path that cannot be read. It is no error, since the file may come later."""
    for option, path in (("--data", given.data), ("--passphrase-file", given.passphrase_file)):
        if path is not None and not os.access(path, os.R_OK):
            yield (
                f"warning: {option} {path}: there is no such file, or it may not be read; put it there, or correct "
                f"its path in {home.path / home.file}"
            )


def confirm_dialect(home: "Home") -> None:
    """Print how the member's table is read, which confirms that. Data that is no table is passed over."""
    from p2pfl.node.disk.kept_answers import dialects_of
    from p2pfl.tables.guess import misfit_warnings
    from p2pfl.tables.read_options import options_of

    with suppress(InvalidConfig):  # A task may read any file. A job that needs a table says what is wrong with it.
        for kept in dialects_of(home.path, home.data):
            if not kept.table.is_file():
                continue
            kept.recount()
            say(f"{kept.table.name} is read with {'; '.join(kept.lines())}")
            for warning in misfit_warnings(kept.table, kept.dialect(), options_of(home.data)):
                say(f"warning: {warning}")
            kept.confirm()


def _updated_member(home: "Home", path: Path, given: MemberOptions) -> "Home":
    """Write the given options into the settings of a member that exists. A member that lost its key gets a new one."""
    from p2pfl.node.disk.home import change_settings
    from p2pfl.node.disk.key_files import create_identity, is_under_passphrase

    changes = address_settings(given.announce, given.listen, home)
    wants_passphrase = given.passphrase or given.passphrase_file is not None
    if not home.identity_path.exists():
        create_identity(home.identity_path, _new_passphrase(path, given))
    elif wants_passphrase and not is_under_passphrase(home.identity_path):
        raise InvalidConfig(
            f"{home.identity_path}: exists without a passphrase, and --passphrase and --passphrase-file apply to a "
            "new key only; leave them out"
        )
    if given.passphrase_file is not None:
        changes["passphrase_file"] = str(given.passphrase_file.resolve())
    if given.data is not None:
        changes["data"] = {**home.config.data, "path": data_path(path, given.data)}
    return change_settings(home, changes) if changes else home


def address_settings(
    announce: Sequence[str] | None, listen: Sequence[str] | None, home: "Home | None"
) -> dict[str, Any]:
    """Return the settings of `peer.toml` that `--announce` and `--listen` give a member; `home` is None if it is new.

    If `--announce` is given without `--listen`, the peer is set to listen at the announced ports. But if the member has
    already chosen other than the default addresses to listen at, these stay.

    Raises:
        InvalidConfig: an address is wrong, or nobody can dial an announced one.
    """
    from p2pfl.core.config import PeerConfig
    from p2pfl.node.disk.addresses import check_address
    from p2pfl.node.network.addresses import parse

    announced_ports = _announced_ports(announce or ())
    for address in listen or ():
        check_address(address, "--listen")
    default_listen = PeerConfig.model_fields["listen"].default
    if announced_ports and not listen:
        if home is None or home.config.listen == default_listen:
            listen = _with_ports(default_listen, announced_ports)
        elif announced_ports.isdisjoint({parse(each).port for each in home.config.listen}):
            say(f"the peer still listens at {', '.join(home.config.listen)}; --listen changes that")
    settings = {"announce": announce, "listen": listen}
    return {key: list(addresses) for key, addresses in settings.items() if addresses}


def _with_ports(addresses: Sequence[str], ports: set[int]) -> list[str]:
    """Return each address with each of the ports in place of its own: /ip4/0.0.0.0/tcp/4001 -> .../tcp/5000."""
    without_port = [address.rpartition("/")[0] for address in addresses]
    return [f"{address}/{port}" for port in sorted(ports) for address in without_port]


def _announced_ports(announce: Sequence[str]) -> set[int]:
    """Check the announced addresses, and return those of their ports at which the peer itself should listen."""
    from p2pfl.node.disk.addresses import check_address, is_unspecified
    from p2pfl.node.network.addresses import parse

    ports: set[int] = set()
    for address in announce:
        checked = check_address(address, "--announce")
        if is_unspecified(checked):
            raise InvalidConfig(
                f"--announce: {address} stands for all addresses of a machine, so nobody can dial it; announce the "
                "name or the address at which the others reach this peer"
            )
        # Only an address that ends in /tcp/PORT counts. In others, the port is that of a relay or of a WebSocket proxy.
        # A port below 1024 is usually that of a proxy, too.
        *_, last_protocol, _value = checked.split("/")
        if last_protocol == "tcp" and parse(checked).port >= 1024:
            ports.add(parse(checked).port)
    return ports


def with_table(home: "Home") -> "Home":
    """Return a member whose settings name its table; on a terminal, ask for the file if they do not.

    Raises:
        InvalidConfig: none is named, and there is no terminal.
    """
    from p2pfl.node.disk.home import change_settings

    if isinstance(home.data.get("path"), str):
        return home
    table = Path(answered(None, "the file with this member's table", "--data")).expanduser()
    if not table.exists():
        raise InvalidConfig(f"{table}: there is no such file; run the same command again")
    home = change_settings(home, {"data": {**home.config.data, "path": data_path(home.path, table)}})
    confirm_dialect(home)
    return home


def verify_table(home: "Home", charter: Path, remedy: str) -> None:
    """Check a member's table against the columns in a draft of the members' charter, and print what does not fit.

    Args:
        home: the member.
        charter: the draft's file.
        remedy: for the error message, how the member can get the draft's ranges of values widened.

    Raises:
        InvalidConfig: the table does not fit, or none is named.
    """
    from p2pfl.core.charter import Charter
    from p2pfl.node.disk.charter_file import load_any_charter
    from p2pfl.tables.check import check_table
    from p2pfl.tables.reading_context import reading_of

    draft = load_any_charter(charter)
    table = draft.task.table if isinstance(draft, Charter) else None
    if table is None:
        if not isinstance(draft, Charter):
            _try_table(home)
        return
    home = with_table(home)
    path = home.data["path"]
    with reading_of(home.data):
        checked = check_table(Path(path), table)
    for fault in checked.faults:
        say(f"- {fault}")
    if checked.faults:
        raise InvalidConfig(
            f"{quoted(path)}: does not fit the charter: {counted(len(checked.faults), 'problem')}; correct the table, "
            f"or {remedy}, and run the same command again"
        )
    say(f"{path}: fits the charter: {checked.rows} rows")


def _try_table(home: "Home") -> None:
    """Read a member's table while no job names its columns. A fault is a warning: a task may read the file itself."""
    from p2pfl.tables.read_options import options_of
    from p2pfl.tables.table import read_table

    path = home.data.get("path")
    if not isinstance(path, str) or not os.path.isfile(path):  # noqa: PTH113 - `Path` raises without permission
        return
    try:
        rows = len(read_table(Path(path), {}, options_of(home.data)))
    except InvalidConfig as error:
        say(f"warning: jobs on tables cannot read this member's data: {error}")
    else:
        say(f"{Path(path).name}: {counted(rows, 'row')}; each job checks the columns that it needs")
