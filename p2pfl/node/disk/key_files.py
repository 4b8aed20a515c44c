"""Creates and reads a member's private keys, Ed25519 and for some cipher suites SM2, and finds their passphrase.

Keys and passphrases that other users may read are refused.
"""

import getpass
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted
from p2pfl.crypto.identity import SEED_BYTES, Identity
from p2pfl.crypto.keyfile import (
    ENTROPY_BYTES,
    is_sealed,
    open_identity,
    open_sm2_key,
    seal_identity,
    seal_sm2_key,
)
from p2pfl.crypto.sm2 import PRIVATE_BYTES
from p2pfl.crypto.sm2_signatures import Sm2SigningKey
from p2pfl.node.disk.store import GROUP_AND_OTHERS, KEY_MODE, read_bytes, write_atomic

PASSPHRASE_VARIABLE = "P2PFL_PASSPHRASE"  # noqa: S105 - the name of a variable
PASSPHRASE_FILE_VARIABLE = "P2PFL_PASSPHRASE_FILE"  # noqa: S105 - likewise
CREDENTIALS_VARIABLE = "CREDENTIALS_DIRECTORY"
"""The variable with systemd's folder of credentials; see LoadCredential in systemd.exec(5)."""
CREDENTIAL = "p2pfl-passphrase"
"""The file in that folder."""
MAX_PASSPHRASE = 4096
"""Largest size of a passphrase's file, in bytes."""
_OTHERS = 0o007
"""The bits of a file's mode that give access to users outside its group."""


def create_identity(
    path: Path, passphrase: bytes | None = None, entropy: Callable[[int], bytes] = os.urandom
) -> Identity:
    """Create an Ed25519 key, and write it to a file that only its owner can read.

    Args:
        path: the file.
        passphrase: encrypts the key; None leaves it unencrypted.
        entropy: returns the given number of random bytes.

    Raises:
        InvalidConfig: the file exists; keys are never overwritten.
    """
    _verify_free(path)
    identity = Identity(entropy(SEED_BYTES))
    sealed = None if passphrase is None else seal_identity(identity, passphrase, entropy(ENTROPY_BYTES))
    write_atomic(path, identity.to_pem() if sealed is None else sealed, KEY_MODE)
    return identity


def load_identity(path: Path, passphrase: Callable[[], bytes]) -> Identity:
    """Read a key that `create_identity` wrote.

    Args:
        path: the key's file.
        passphrase: returns the passphrase; called only if the key is encrypted.

    Raises:
        InvalidConfig: the file is missing, is not a key, is readable for others, or the passphrase is wrong.
    """
    pem = _read_key(path)
    return open_identity(pem, passphrase(), str(path)) if is_sealed(pem) else Identity.from_pem(pem, str(path))


def create_sm2_key(
    path: Path, passphrase: bytes | None = None, entropy: Callable[[int], bytes] = os.urandom
) -> Sm2SigningKey:
    """Create an SM2 key for signatures, and write it as `create_identity` does.

    Raises:
        InvalidConfig: the file exists, or the extra `gm` is not installed.
    """
    _verify_free(path)
    key = Sm2SigningKey(entropy(PRIVATE_BYTES))
    sealed = None if passphrase is None else seal_sm2_key(key, passphrase, entropy(ENTROPY_BYTES))
    write_atomic(path, key.to_pem() if sealed is None else sealed, KEY_MODE)
    return key


def load_sm2_key(path: Path, passphrase: Callable[[], bytes]) -> Sm2SigningKey:
    """Read a key that `create_sm2_key` wrote; see `load_identity`.

    Raises:
        InvalidConfig: the file is missing, is not a key, is readable for others, the passphrase is wrong, or the extra
            `gm` is not installed.
    """
    pem = _read_key(path)
    return open_sm2_key(pem, passphrase(), str(path)) if is_sealed(pem) else Sm2SigningKey.from_pem(pem, str(path))


def is_under_passphrase(path: Path) -> bool:
    """Return whether a key's file is encrypted with a passphrase.

    Raises:
        InvalidConfig: the file is missing, or readable for others.
    """
    return is_sealed(_read_key(path))


def _verify_free(path: Path) -> None:
    if path.exists():
        raise InvalidConfig(f"{path}: exists already, and a key is never overwritten; choose another name")


def _read_key(path: Path) -> bytes:
    pem = read_bytes(path, "the private key")
    if path.stat().st_mode & GROUP_AND_OTHERS:
        raise InvalidConfig(f"{path}: others may read this private key; run `chmod 600 {quoted(path)}`")
    return pem


def ask_passphrase(file: Path | None, path: Path, environment: Mapping[str, str] = os.environ) -> bytes:
    """Return the passphrase of the key `path`.

    It comes from the first of these that exists: `file`, the file that P2PFL_PASSPHRASE_FILE names, P2PFL_PASSPHRASE,
    systemd's credential `p2pfl-passphrase`, the terminal.

    Raises:
        InvalidConfig: there is no source of the passphrase, or its file is readable for others.
    """
    if file is not None:
        return _read_passphrase(file, GROUP_AND_OTHERS)
    if named := environment.get(PASSPHRASE_FILE_VARIABLE):
        return _read_passphrase(Path(named), GROUP_AND_OTHERS)
    if PASSPHRASE_VARIABLE in environment:
        return environment[PASSPHRASE_VARIABLE].encode()
    credentials = environment.get(CREDENTIALS_VARIABLE)
    if credentials and Path(credentials, CREDENTIAL).exists():
        # systemd grants the unit's user access by an ACL, which shows in the group's bits of the mode.
        return _read_passphrase(Path(credentials, CREDENTIAL), _OTHERS)
    if sys.stdin.isatty():
        return getpass.getpass(f"passphrase of {path}: ").encode()
    raise InvalidConfig(
        f"{path}: the key is encrypted with a passphrase; name its file as passphrase_file in peer.toml or in "
        f"{PASSPHRASE_FILE_VARIABLE}, or set {PASSPHRASE_VARIABLE}, or run on a terminal"
    )


def _read_passphrase(file: Path, others: int) -> bytes:
    """Read a passphrase from a file; `others` are the bits of the file's mode that must not be set."""
    try:
        with file.open("rb") as opened:
            mode = os.fstat(opened.fileno()).st_mode
            text = opened.read(MAX_PASSPHRASE + 1)
    except OSError as error:
        raise InvalidConfig(f"{file}: the passphrase cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise InvalidConfig(f"{str(file)!r}: the passphrase cannot be read: not a valid path") from error
    if mode & others:
        raise InvalidConfig(f"{file}: others may read this passphrase; run `chmod 600 {quoted(file)}`")
    if len(text) > MAX_PASSPHRASE:
        raise InvalidConfig(
            f"{file}: is larger than {MAX_PASSPHRASE} bytes, so it is not a passphrase; name the right file"
        )
    return text.rstrip(b"\r\n")
