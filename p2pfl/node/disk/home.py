"""A member's folder: the settings in `peer.toml`, the private keys, the datasets, and where everything else is."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import tomlkit

from p2pfl.core.charter import BaseCharter, Member
from p2pfl.core.config import DEFAULT_DATASET, DatasetLimits, PeerConfig
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import parse_toml, validate
from p2pfl.crypto.charter.beacon import commitment_to, salt_of
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.sm2_signatures import Sm2SigningKey
from p2pfl.crypto.suite import SUITES
from p2pfl.node.disk.addresses import check_address
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.disk.config_text import render_config
from p2pfl.node.disk.dataset import Dataset, misspelled_limits, pop_limits
from p2pfl.node.disk.key_files import (
    ask_passphrase,
    create_identity,
    create_sm2_key,
    is_under_passphrase,
    load_identity,
    load_sm2_key,
)
from p2pfl.node.disk.run_owner import owner_of, run_folder
from p2pfl.node.disk.store import KEY_MODE, read_text, write_atomic

if TYPE_CHECKING:
    from p2pfl.crypto.keyring import Signer

CONFIG_FILE = "peer.toml"


@dataclass(frozen=True)
class Home:
    """A member's folder.

    Attributes:
        path: the folder.
        config: the settings of its `peer.toml`.
        file: the name of that file.
        run: a fixed value for `run_path`, as a running peer sets it; None to derive that from the charter.
    """

    path: Path
    config: PeerConfig
    file: str = CONFIG_FILE
    run: Path | None = None

    @property
    def charter_path(self) -> Path:
        """The charter's file."""
        return self.path / self.config.charter

    @property
    def run_path(self) -> Path:
        """The folder in which this peer keeps its trace, its state and its model under this charter."""
        if self.run is not None:
            return self.run
        base = self.path / self.config.run
        if owner_of(base):  # A peer has run there. If that was under another charter, this one gets another folder.
            with suppress(InvalidConfig):  # A faulty charter is reported by the code that needs its content.
                return run_folder(base, load_any_charter(self.charter_path))
        return base

    @property
    def identity_path(self) -> Path:
        """The file of the Ed25519 key."""
        return self.path / self.config.identity

    @property
    def sm2_key_path(self) -> Path:
        """The file of the SM2 key: `identity-sm2.pem` beside `identity.pem`."""
        path = self.identity_path
        return path.with_name(f"{path.stem}-sm2{path.suffix}")

    @property
    def data(self) -> dict[str, Any]:
        """The `[data]` table for the task, with absolute paths in `path` and `test_path`; URLs stay as they are."""
        return self._with_absolute_paths(self.config.data)

    def dataset_names(self) -> list[str]:
        """Return the names of the datasets, the default one first."""
        names = [*self.config.datasets]
        if self.config.data or not names:
            names.insert(0, DEFAULT_DATASET)
        return list(dict.fromkeys(names))

    def dataset(self, name: str = DEFAULT_DATASET) -> Dataset:
        """Return a dataset. `default` is `[data]`, together with `[datasets.default]` if there is such a table.

        Raises:
            InvalidConfig: `peer.toml` has no such dataset, or one of its limits is wrong.
        """
        where = str(self.path / self.file)
        datasets = self.config.datasets
        if name != DEFAULT_DATASET and name not in datasets:
            others = f", or choose one of {', '.join(datasets)}" if datasets else ""
            raise InvalidConfig(
                f'{where}: has no dataset {name!r}; add a table [datasets."NAME"] with its path{others}'
            )
        table = datasets.get(name, {})
        values = {**self.config.data, **table} if name == DEFAULT_DATASET else dict(table)
        limits = pop_limits(values)
        checked = validate(DatasetLimits, limits, f"{where}: datasets.{name}")
        if slip := next(misspelled_limits(table), None):
            key, limit = slip
            raise InvalidConfig(f"{where}: datasets.{name}: {key} would limit nothing; write {limit} beside path")
        return Dataset(name, self._with_absolute_paths(values), checked)

    def _with_absolute_paths(self, data: Mapping[str, Any]) -> dict[str, Any]:
        absolute = dict(data)
        for key in ("path", "test_path"):
            name = data.get(key)
            if isinstance(name, str) and "://" not in name:
                absolute[key] = str(self.path.absolute() / name)
        return absolute

    def identity(self) -> Identity:
        """Read the Ed25519 key.

        Raises:
            InvalidConfig: see `p2pfl.node.disk.key_files.load_identity`.
        """
        return load_identity(self.identity_path, self._passphrase())

    def signer(self, suite: str) -> "Signer":
        """Read all keys that this member signs with under a cipher suite. A passphrase is asked for once.

        Raises:
            InvalidConfig: see `p2pfl.node.disk.key_files.load_identity` and `load_sm2_key`.
        """
        from p2pfl.crypto.keyring import Signer  # noqa: PLC0415 - loads the messages of rounds

        passphrase = self._passphrase()
        identity = load_identity(self.identity_path, passphrase)
        if not SUITES[suite].sm2_signatures:
            return Signer(identity)
        if not self.sm2_key_path.exists():
            raise InvalidConfig(
                f"{self.sm2_key_path}: this member's SM2 key is missing; restore it from your backup, "
                "or run `p2pfl charter join`, which creates one"
            )
        return Signer(identity, load_sm2_key(self.sm2_key_path, passphrase))

    def member(self, charter: BaseCharter, salt: bytes | None = None) -> Member:
        """Return this member's entry for a draft. Creates the SM2 key if the charter's suite needs one.

        Args:
            charter: the draft.
            salt: the secret that the entry commits to, from which groups are drawn later (see
                `p2pfl.crypto.charter.beacon`). By default it is derived from the key.

        Raises:
            InvalidConfig: a key cannot be read or created, or `announce` is empty.
        """
        passphrase = self._passphrase()
        identity = load_identity(self.identity_path, passphrase)
        key = None
        if SUITES[charter.security.suite].sm2_signatures:
            if self.sm2_key_path.exists():
                key = load_sm2_key(self.sm2_key_path, passphrase)
            else:
                sealed = is_under_passphrase(self.identity_path)
                key = create_sm2_key(self.sm2_key_path, passphrase() if sealed else None)
        return self.entry(charter, identity, key, salt)

    def entry(
        self, charter: BaseCharter, identity: Identity, sm2_key: Sm2SigningKey | None, salt: bytes | None = None
    ) -> Member:
        """Return this member's entry for a draft with these keys; see `member`.

        Raises:
            InvalidConfig: `announce` is empty.
        """
        values: dict[str, Any] = {"name": self.config.name, "peer_id": identity.peer_id}
        salt = salt_of(identity, charter.name, charter.version) if salt is None else salt
        values["salt_commitment"] = commitment_to(salt, charter.name, charter.version, identity.peer_id)
        if sm2_key is not None:
            values["sm2_public_key"] = sm2_key.public.hex()
        return validate(Member, {**values, "addresses": self.config.announce}, str(self.path / self.file))

    def _passphrase(self) -> Callable[[], bytes]:
        """Return a function that asks for the passphrase once and remembers it."""
        file = self.path / self.config.passphrase_file if self.config.passphrase_file else None
        return cache(lambda: ask_passphrase(file, self.identity_path))


def open_home(config_path: Path) -> Home:
    """Read a member's `peer.toml`; `config_path` is the file or its folder.

    Raises:
        InvalidConfig: the file is missing, or a setting is wrong.
    """
    if config_path.is_dir():
        config_path = config_path / CONFIG_FILE
    try:
        text = read_text(config_path, "this peer's settings")
    except InvalidConfig as error:
        if isinstance(error.__cause__, FileNotFoundError):
            nearby = " or ".join(_members_in(config_path.parent))
            which = f"such as {nearby}" if nearby else "which p2pfl invite or p2pfl join creates"
            raise InvalidConfig(f"{error}; name a member's folder, {which}") from error
        raise
    values = parse_toml(text, str(config_path))
    config = validate(PeerConfig, values, str(config_path))
    return Home(config_path.parent, with_multiaddresses(config, str(config_path)), config_path.name)


def _members_in(place: Path) -> list[str]:
    """Return a few members' folders: `place` itself, or those in it."""
    files = [*place.glob(CONFIG_FILE), *sorted(place.glob(f"*/{CONFIG_FILE}"))]
    return [str(file.parent) for file in files[:3]]


def with_multiaddresses(config: PeerConfig, where: str) -> PeerConfig:
    """Return the settings with all addresses checked, and written as multiaddresses.

    Raises:
        InvalidConfig: an address cannot be used; the message begins with `where`.
    """
    listen = tuple(check_address(address, where) for address in config.listen)
    announce = tuple(check_address(address, where) for address in config.announce)
    return config.model_copy(update={"listen": listen, "announce": announce})


def create_home(path: Path, config: PeerConfig, passphrase: bytes | None = None) -> tuple[Home, Identity]:
    """Create a member's folder with a new key and a `peer.toml`.

    Args:
        path: the folder.
        config: the settings to write.
        passphrase: encrypts the key; None leaves it unencrypted.

    Raises:
        InvalidConfig: the folder has a `peer.toml` already, or cannot be written.
    """
    if (path / CONFIG_FILE).exists():
        raise InvalidConfig(f"{path / CONFIG_FILE}: exists already; choose another name")
    path.mkdir(parents=True, exist_ok=True)
    identity = create_identity(path / config.identity, passphrase)
    write_atomic(path / CONFIG_FILE, render_config(config).encode(), KEY_MODE)  # Its URLs may get passwords.
    return Home(path, config), identity


def change_settings(home: Home, changes: Mapping[str, Any]) -> Home:
    """Change settings in `peer.toml`; None removes one. The rest of the file stays as it is. Return the changed home.

    Raises:
        InvalidConfig: the file cannot be read or written, or a value is wrong.
    """
    path = home.path / home.file
    document = tomlkit.parse(read_text(path, "this peer's settings"))
    for key, value in changes.items():
        if value is None:
            document.pop(key, None)
        else:
            document[key] = value
    text = tomlkit.dumps(document)
    config = with_multiaddresses(validate(PeerConfig, parse_toml(text, str(path)), str(path)), str(path))
    permissions = path.stat().st_mode & 0o777  # They are kept, since the file may have secret URLs for notices.
    write_atomic(path, text.encode(), permissions)
    return replace(home, config=config)
