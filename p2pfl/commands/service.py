"""`p2pfl service install`: runs a member's peer as a service of systemd, with its settings as they are."""

import getpass
import os
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pfl.commands.common import MemberFolder, say
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted

if TYPE_CHECKING:
    from p2pfl.node.disk.home import Home

service_app = typer.Typer(
    help="Run a member's peer as a service.", no_args_is_help=True, epilog="Next: p2pfl service install FOLDER."
)

SYSTEM_UNITS = Path("/etc/systemd/system")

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
ExecStart={program} peer --quiet --config {config}
# Without a file in [logging], the log goes to stderr, and from there to the journal.
StandardOutput=null
StandardError=journal

# After a failure the peer restarts from its last checkpoint. It does not restart if its settings are wrong (exit code
# 2), or when it has completed all rounds (exit code 0).
Restart=on-failure
RestartSec=30
RestartPreventExitStatus=2
# After SIGTERM the peer leaves at the end of its round, within stop_seconds of peer.toml. Closing connections and
# saving the model take about 20 s more.
KillSignal=SIGTERM
KillMode=mixed
TimeoutStopSec={patience:.0f}
LimitNOFILE=8192

NoNewPrivileges=yes
{hardening}
[Install]
WantedBy={target}
"""
HARDENING = """\
CapabilityBoundingSet=
AmbientCapabilities=
ProtectSystem=strict
ProtectHome=read-only
ReadWritePaths={written}
{tmp}PrivateDevices={no_devices}
ProtectKernelTunables=yes
ProtectKernelModules=yes
ProtectKernelLogs=yes
ProtectControlGroups=yes
ProtectClock=yes
ProtectHostname=yes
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
"""What only the system's own systemd can do: a user's has no right to it."""


@service_app.callback()
def _group() -> None:
    """Keep `install` a command of its own: typer merges a group that has only one."""


@service_app.command("install", epilog="Next: the systemctl command in its last line; then p2pfl status.")
def install(
    folder: MemberFolder = Path(),
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Write the unit to this file instead of systemd's folder.")
    ] = None,
) -> None:
    """Write a systemd unit that runs this member's peer: at boot as root's, else while this user is logged in.

    The peer runs as the folder's owner, with the settings in its peer.toml. Key, passphrase, charter and table stay
    where they are.
    """
    from p2pfl.node.disk.home import open_home
    from p2pfl.node.disk.store import is_under_passphrase

    home = open_home(folder)
    if is_under_passphrase(home.identity_path) and not home.config.passphrase_file:
        raise InvalidConfig(
            f"{home.path / home.file}: the key has a passphrase, and a service cannot ask for it; write it into a file "
            "that only you can read, and name that as passphrase_file"
        )
    is_system = os.geteuid() == 0
    name = f"p2pfl-{home.config.name}.service"
    path = output or (SYSTEM_UNITS if is_system else Path.home() / ".config/systemd/user") / name
    text = unit_for(home, is_system=is_system)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise InvalidConfig(f"{path}: cannot be written: {error.strerror}") from error
    say(f"{path}: runs the peer of {home.config.name}")
    control = "systemctl" if is_system else "systemctl --user"
    if not is_system:
        say(f"to keep it running after you log out: loginctl enable-linger {quoted(getpass.getuser())}")
    say(f"next: {control} daemon-reload && {control} enable --now {quoted(path.absolute()) if output else name}")


def unit_for(home: "Home", *, is_system: bool) -> str:
    """Return the unit for a member; `is_system` says whether the system's systemd runs it, and not the user's."""
    folder = home.path.resolve()
    files = [name for name in (home.config.run, home.config.logging.file) if name]
    written = {folder, *((folder / name).parent.resolve() for name in files)}
    read = [home.config.identity, home.config.charter, home.config.passphrase_file, _program()[0]]
    read += [str(home.data[key]) for key in ("path", "test_path") if key in home.data]
    used = [*written, *((folder / name).resolve() for name in read if name)]
    # Its own /tmp would hide what lies there.
    has_own_tmp = not any(path.is_relative_to(tmp) for path in used for tmp in ("/tmp", "/var/tmp"))  # noqa: S108
    hardening = HARDENING.format(
        written=" ".join(map(_word, sorted(written))),
        tmp="PrivateTmp=yes\n" if has_own_tmp else "",
        no_devices="yes" if home.config.device == "cpu" else "no",  # it would hide the GPU
    )
    return UNIT.format(
        member=home.config.name,
        user=f"User={folder.owner()}\nGroup={folder.group()}\n" if is_system else "",
        folder=_escaped(folder),
        program=" ".join(map(_word, _program())),
        config=_word(folder / home.file),
        patience=home.config.stop_seconds + 45,
        hardening=hardening if is_system else "",
        target="multi-user.target" if is_system else "default.target",
    )


def _program() -> tuple[Path | str, ...]:
    """Return the command that runs this installation of p2pfl."""
    script = Path(sys.executable).with_name("p2pfl")
    if script.exists():
        return (script,)
    found = shutil.which("p2pfl")
    return (Path(found),) if found else (sys.executable, "-m", "p2pfl")


def _escaped(path: Path | str) -> str:
    """Return a path with systemd's specifiers escaped; see systemd.unit(5)."""
    return str(path).replace("%", "%%")


def _word(path: Path | str) -> str:
    """Return a path as one word of a unit; see "Quoting" in systemd.syntax(7)."""
    text = _escaped(path).replace("\\", "\\\\").replace('"', '\\"')
    return f'"{text}"' if any(character.isspace() or character in "\"'" for character in text) else text
