"""`p2pfl service install`: runs a member's peer, or `p2pfl run --follow`, as a service of systemd."""

import getpass
import os
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import MemberFolder, refuse_options, say
from p2pfl.commands.run import FollowedCommand, FollowedDataset, script_named
from p2pfl.commands.service_variables import OF_PEER, OF_SCRIPT, from_shell, left_out, update_file
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted
from p2pfl.node.disk.installation import program

if TYPE_CHECKING:
    from p2pfl.node.disk.home import Home
    from p2pfl.script.runner import Script

service_app = typer.Typer(
    help="Run a member's peer as a service.", no_args_is_help=True, epilog="Next: p2pfl service install FOLDER."
)

SYSTEM_UNITS = Path("/etc/systemd/system")
SYSTEMD_RUNS = Path("/run/systemd/system")
"""This folder exists if systemd manages the machine; see sd_booted(3)."""
_CLOSING_SECONDS = 45
"""How long systemd lets a peer close its connections and save its model, after its `stop_seconds`."""
_FIRST_UNPRIVILEGED_PORT = 1024

UNIT = """\
# Written by p2pfl service install. Run that again after the folder or the program has moved.
[Unit]
Description=p2pfl peer of {member}
Wants=network-online.target
After=network-online.target time-sync.target

[Service]
Type=exec
{user}UMask=0077
WorkingDirectory={folder}
ExecStart={program} {command} {config}
{environment}# Without a file in [logging], the log goes to stderr, and from there to the journal.
StandardOutput=null
StandardError=journal

# After a failure the peer restarts from its last checkpoint. It does not restart if its settings are wrong (exit code
# 2), or when it has completed all rounds or left the consortium (exit code 0).
Restart=on-failure
RestartSec=30
RestartPreventExitStatus=2
# After SIGTERM the peer leaves at the end of its round, within stop_seconds of peer.toml. Closing connections and
# saving the model take about 20 s more.
KillSignal=SIGTERM
KillMode=mixed
TimeoutStopSec={patience:.0f}
LimitNOFILE=8192
{jobs}
{privileges}{hardening}
[Install]
WantedBy={target}
"""
FOLLOW_UNIT = """\
# Written by p2pfl service install. Run that again after the folder, the script or the program has moved.
[Unit]
Description=p2pfl script of {member}
After=p2pfl-{member}.service remote-fs.target

[Service]
Type=exec
{user}UMask=0077
WorkingDirectory={folder}
ExecStart={program} {arguments}
Environment=PYTHONUNBUFFERED=1
EnvironmentFile=-{environment}
Restart=always
RestartSec=30
# p2pfl passes SIGTERM on, and ends after the script.
KillMode=mixed
SuccessExitStatus=143
OOMPolicy=continue

[Install]
WantedBy={target}
"""
"""It has no sandbox, since only the operator knows what the script reads and writes. CUDA and rootless containers also
call setuid programs, which NoNewPrivileges would disarm."""
GPU_DEVICES = """\
# After a reboot, CUDA makes its devices through a setuid program, which cannot work in the sandbox.
# This line runs as root with the unit's variables, so install again if you add LD_LIBRARY_PATH or LD_PRELOAD.
ExecStartPre=-+/bin/sh -c "PATH=/usr/bin:/usr/sbin; nvidia-smi -L; nvidia-modprobe -c0 -u"
"""
HARDENING = """\
CapabilityBoundingSet={capabilities}
AmbientCapabilities={capabilities}
ProtectSystem=strict
ProtectHome=read-only
ReadWritePaths={written}
{tmp}PrivateDevices={no_devices}
ProtectKernelTunables=yes
ProtectKernelModules=yes
ProtectKernelLogs=yes
ProtectControlGroups=yes
{clock}ProtectHostname=yes
ProtectProc=invisible
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
RestrictNamespaces=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
LockPersonality=yes
RemoveIPC=yes
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM
# MemoryDenyWriteExecute cannot be set, because torch compiles machine code at run time.
"""
"""The sandbox of a service that root installs. The systemd of an ordinary user has no right to set one up."""
JOBS = (
    "# A job that needs too much memory is killed and started again. That must not end the peer.\nOOMPolicy=continue\n"
)


@service_app.callback()
def _group() -> None:
    """Keep `install` a command of its own: typer merges a group that has only one."""


@service_app.command("install", epilog="Next: the systemctl command in its last line; then p2pfl status.")
def install(
    context: typer.Context,
    folder: MemberFolder = Path(),
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[-- ARGUMENTS]", help="With --follow: the script's own arguments.")
    ] = None,
    *,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Write the unit to this file instead of systemd's folder.")
    ] = None,
    serve: Annotated[
        bool, typer.Option("--serve", help="Run p2pfl serve, which stays up and takes jobs, instead of p2pfl peer.")
    ] = False,
    with_page: Annotated[bool, typer.Option("--page", help="With --serve: also serve the web UI.")] = False,
    follow: Annotated[
        str | None,
        typer.Option(
            metavar="SCRIPT",
            help="Write a second unit, for p2pfl run SCRIPT --follow in this directory. {job.script} stands for the "
            "script that each job carries.",
        ),
    ] = None,
    module: Annotated[bool, typer.Option("--module", "-m", help="With --follow: SCRIPT is a module.")] = False,
    dataset: FollowedDataset = None,
    command: FollowedCommand = None,
) -> None:
    """Write a systemd unit that runs this member's peer: at boot as root's, else while this user is logged in.

    The peer runs as the folder's owner, with the settings in its peer.toml. Key, passphrase, charter and table stay
    where they are. Variables for proxies, certificates, the database and the GPU go into a file beside the unit.
    A script also gets those of common training libraries. Lines that you add to that file stay.
    """
    from p2pfl.node.disk.home import open_home
    from p2pfl.node.disk.key_files import PASSPHRASE_FILE_VARIABLE, is_under_passphrase
    from p2pfl.node.upkeep.privileges import ADVICE, privilege_problem

    home = open_home(folder)
    if command is not None:
        refuse_options(context, ("follow", "module", "arguments"), "does not go with --command, which names the script")
    if follow is not None or command is not None:
        refuse_options(context, ("serve", "with_page"), "is for the peer's unit, which a command of its own writes")
        script = None if follow is None else script_named(follow, is_module=module)
        _install_follower(home, dataset, script, arguments or [], command=command, output=output)
        return
    refuse_options(context, ("arguments", "module", "dataset"), "applies only with --follow")
    variables = from_shell(OF_PEER)
    if variables.get(PASSPHRASE_FILE_VARIABLE):
        variables[PASSPHRASE_FILE_VARIABLE] = str(Path(variables[PASSPHRASE_FILE_VARIABLE]).absolute())
    if with_page and not serve:
        raise InvalidConfig("--page applies only with --serve; add that")
    if not serve and _has_no_task(home):
        raise InvalidConfig(f"{home.charter_path}: has no task, so `p2pfl peer` has nothing to train; add --serve")
    has_passphrase = home.config.passphrase_file or variables.get(PASSPHRASE_FILE_VARIABLE)
    if is_under_passphrase(home.identity_path) and not has_passphrase:
        raise InvalidConfig(
            f"{home.path / home.file}: the key has a passphrase, and a service cannot ask for it; write it into a file "
            "that only you can read, and name that as passphrase_file"
        )
    _require_systemd([*_peer_words(serve=serve, with_page=with_page), str(home.path.resolve() / home.file)], output)
    is_system = os.geteuid() == 0
    path, environment = _paths_of(f"p2pfl-{home.config.name}", output)
    text = unit_for(
        home, is_system=is_system, serve=serve, with_page=with_page, environment=environment, variables=variables
    )
    given = _write(path, text, f"the peer of {home.config.name}", environment, variables)
    if GPU_DEVICES in text and any(name.startswith("LD_") for name in given):
        # Root would load libraries from those folders, which may belong to any user.
        path.write_text(text.replace(GPU_DEVICES, ""), encoding="utf-8")
        say(
            f"warning: {environment} names libraries (LD_*), so the unit runs nothing as root, and may find no NVIDIA "
            "GPU after a reboot; have root run this at each boot: nvidia-smi -L; nvidia-modprobe -c0 -u"
        )
    if "P2PFL_DATABASE" not in given and any(file.endswith(".sql") for file in _data_files(home)):
        say(f"warning: a dataset is a query, and P2PFL_DATABASE is not set here; write it into {environment}")
    if not is_system and (ports := _low_ports(home)):
        say(f"warning: a user's service may not listen at port {ports[0]}; run this as root, or choose a higher port")
    if problem := privilege_problem(home):
        say(f"warning: {problem}; {ADVICE}")
    _show_next(path, output)


def _install_follower(
    home: "Home",
    dataset: str | None,
    script: "Script | None",
    arguments: list[str],
    *,
    command: str | None,
    output: Path | None,
) -> None:
    from p2pfl.node.consortium.followed_commands import dataset_to_follow
    from p2pfl.node.consortium.ledger_file import LedgerFile
    from p2pfl.script.launch.follow import command_text, command_words
    from p2pfl.script.runner import JOB_SCRIPT

    shown = command_text(script, arguments if command is None else command_words(command))
    dataset = dataset_to_follow(LedgerFile(home), dataset)
    path, environment = _paths_of(f"p2pfl-{home.config.name}-follow-{dataset}", output)
    folder = home.path.resolve()
    options = ["--config", str(folder / home.file), "--follow", "--dataset", dataset]
    if command is not None:  # Joined anew, since a line break between its words would end the unit's line.
        words = ["run", *options, "--command", shlex.join(command_words(command))]
    else:
        target = [str(script.absolute())] if isinstance(script, Path) else ["-m", str(script)]
        words = ["run", *([] if script == JOB_SCRIPT else target), *options, "--", *arguments]
    _require_systemd(words, output)
    is_system = os.geteuid() == 0
    text = FOLLOW_UNIT.format(
        member=home.config.name,
        user=f"User={folder.owner()}\nGroup={folder.group()}\n" if is_system else "",
        folder=_escaped(Path.cwd()),
        program=" ".join(map(_word, program())),
        arguments=" ".join(map(_argument, words)),
        environment=_escaped(environment),
        target="multi-user.target" if is_system else "default.target",
    )
    what = f"for each approved job on the dataset {dataset}: {shown}"
    if missing := left_out(_write(path, text, what, environment, from_shell(OF_SCRIPT))):
        say(f"not copied from this shell: {', '.join(missing)}; add those that the script needs to that file")
    _show_next(path, output)


def _require_systemd(words: list[str], output: Path | None) -> None:
    """Without systemd, name the command to run instead. `--output` still writes a unit, as for a machine's image."""
    if sys.platform == "linux" and SYSTEMD_RUNS.is_dir():
        return
    manager = "launchd" if sys.platform == "darwin" else "its own service manager"
    command = shlex.join([*map(str, program()), *words])
    message = f"this machine does not run systemd; have {manager} run this in {quoted(Path.cwd())}: {command}"
    if output is None:
        raise InvalidConfig(message)
    say(f"note: {message}")


def _peer_words(*, serve: bool, with_page: bool) -> list[str]:
    """Return the peer's arguments, up to the path of its settings."""
    if not serve:
        return ["peer", "--quiet", "--config"]
    return ["serve", "--quiet", "--page"] if with_page else ["serve", "--quiet"]


def _paths_of(name: str, output: Path | None) -> tuple[Path, Path]:
    """Return the files of a unit and of its variables."""
    unit_folder = SYSTEM_UNITS if os.geteuid() == 0 else Path.home() / ".config/systemd/user"
    path = output or unit_folder / f"{name}.service"
    return path, path.absolute().with_name(f"{path.name}.env")


def _write(path: Path, text: str, what: str, environment: Path, variables: Mapping[str, str]) -> list[str]:
    """Write a unit and its variables; return the names of all variables that it gets."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise InvalidConfig(f"{path}: cannot be written: {error.strerror}") from error
    say(f"{path}: runs {what}")
    return update_file(environment, variables)  # not in the unit, which all users can read: they may hold passwords


def _show_next(path: Path, output: Path | None) -> None:
    is_system = os.geteuid() == 0
    control = "systemctl" if is_system else "systemctl --user"
    if not is_system:
        say(f"to keep it running after you log out: loginctl enable-linger {quoted(getpass.getuser())}")
    when = "next" if SYSTEMD_RUNS.is_dir() else "next, under systemd"
    say(f"{when}: {control} daemon-reload && {control} enable --now {quoted(path.absolute()) if output else path.name}")


def _has_no_task(home: "Home") -> bool:
    from p2pfl.core.charter import Charter
    from p2pfl.node.disk.charter_file import load_any_charter

    return home.charter_path.exists() and not isinstance(load_any_charter(home.charter_path), Charter)


def _low_ports(home: "Home") -> list[int]:
    """Return the ports of a peer that only a process with `CAP_NET_BIND_SERVICE` may bind; see capabilities(7)."""
    from p2pfl.node.network.addresses import parse

    ports = [*(parse(address).port for address in home.config.listen), home.config.metrics.port]
    return [port for port in ports if 0 < port < _FIRST_UNPRIVILEGED_PORT]


def _data_files(home: "Home") -> list[str]:
    tables = [home.data, *(home.dataset(name).data for name in home.config.datasets)]
    return [str(data[key]) for data in tables for key in ("path", "test_path") if key in data]


def unit_for(
    home: "Home",
    *,
    is_system: bool,
    serve: bool = False,
    with_page: bool = False,
    environment: Path | None = None,
    variables: Mapping[str, str] | None = None,
) -> str:
    """Return the unit for a member.

    Args:
        home: the member.
        is_system: whether the system's systemd runs it, and not the user's.
        serve: whether it runs `p2pfl serve`.
        with_page: whether that serves the page.
        environment: the file with its variables, which need not exist.
        variables: those in it; some name files that the peer must see.
    """
    folder = home.path.resolve()
    hardening = _hardening(home, variables or {}, with_page=with_page)
    privileges = "NoNewPrivileges=yes\n"
    if home.config.device != "cpu":  # A user's systemd cannot make the devices as root, so CUDA itself must.
        privileges = GPU_DEVICES + privileges if is_system else ""
    return UNIT.format(
        member=home.config.name,
        user=f"User={folder.owner()}\nGroup={folder.group()}\n" if is_system else "",
        folder=_escaped(folder),
        program=" ".join(map(_word, program())),
        command=" ".join(_peer_words(serve=serve, with_page=with_page)),
        privileges=privileges,
        environment="" if environment is None else f"EnvironmentFile=-{_escaped(environment)}\n",
        jobs=JOBS if serve else "",
        config=_word(folder / home.file),
        patience=home.config.stop_seconds + _CLOSING_SECONDS,
        hardening=hardening if is_system else "",
        target="multi-user.target" if is_system else "default.target",
    )


def _hardening(home: "Home", variables: Mapping[str, str], *, with_page: bool) -> str:
    """Return `HARDENING`, with the exceptions that this member's peer needs."""
    config = home.config
    folder = home.path.resolve()
    outputs = [name for name in (config.run, config.logging.file) if name]
    written_folders = {folder, *((folder / name).parent.resolve() for name in outputs)}
    if with_page and config.page.socket:
        written_folders.add(Path(config.page.socket).parent.resolve())
    used_paths = [*written_folders, *_read_paths(home, variables)]
    # A private /tmp would hide these from the peer.
    uses_tmp = any(path.is_relative_to(tmp) for path in used_paths for tmp in ("/tmp", "/var/tmp"))  # noqa: S108
    uses_gpu = config.device != "cpu"
    return HARDENING.format(
        written=" ".join(map(_word, sorted(written_folders))),
        capabilities="CAP_NET_BIND_SERVICE" if _low_ports(home) else "",
        tmp="" if uses_tmp else "PrivateTmp=yes\n",
        no_devices="no" if uses_gpu else "yes",
        # In older systemd, ProtectClock allows the clock's device, and by that forbids the GPU (systemd issue 18142).
        clock="" if uses_gpu else "ProtectClock=yes\n",
    )


def _read_paths(home: "Home", variables: Mapping[str, str]) -> list[Path]:
    """Return the files that a peer reads or runs."""
    config = home.config
    executable, *_ = program()
    notice_program = config.notices.command[:1]
    named_in_variables = [value for value in variables.values() if value.startswith("/")]
    names = [config.identity, config.charter, config.passphrase_file, executable]
    names += [*notice_program, *_data_files(home), *named_in_variables]
    return [(home.path.resolve() / name).resolve() for name in names if name]


def _escaped(path: Path | str) -> str:
    """Return a path with systemd's specifiers escaped; see systemd.unit(5)."""
    return str(path).replace("%", "%%")


def _word(path: Path | str) -> str:
    """Return a path as one word of a unit; see "Quoting" in systemd.syntax(7)."""
    text = _escaped(path).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{text}"' if any(character.isspace() or character in "\"'" for character in text) else text


def _argument(text: str) -> str:
    """Return an argument that systemd passes on as it is; see "Command lines" in systemd.service(5)."""
    return {"": '""', ";": r"\;"}.get(text) or _word(text).replace("$", "$$")
