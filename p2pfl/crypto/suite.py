"""The cipher suites, behind one interface. The charter chooses one suite, and peers use no other.

| suite | agreement | hash, HKDF | messages | keystream | signatures |
|---|---|---|---|---|---|
| `aes` | X25519 | SHA-256 | AES-256-GCM | AES-256-CTR | Ed25519 |
| `sm4` | X25519 | SM3 | SM4-GCM | SM4-CTR | Ed25519 |
| `gm` | SM2 | SM3 | SM4-GCM | SM4-CTR | Ed25519 and SM2 |

The suites `sm4` and `gm` use GM/T algorithms, but none of the libraries is a certified module. A suite uses the
fastest provider that passes the known-answer tests. Whether a cipher runs in constant time depends on its provider.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from typing import Protocol

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.agreement import X25519, Agreement
from p2pfl.crypto.providers import (
    BLOCK_BYTES,
    NONCE_BYTES,
    TAG_BYTES,
    Aead,
    Buffer,
    Cipher,
    Keystream,
    Provider,
)
from p2pfl.crypto.providers.choice import BySize, Clock, compiled_algorithm, fastest_aead, fastest_keystream
from p2pfl.crypto.providers.known_answers import is_right_aead, is_right_keystream
from p2pfl.crypto.providers.openssl import OpenSsl
from p2pfl.crypto.sm2 import verify_installed
from p2pfl.crypto.sm2_exchange import Sm2Agreement

__all__ = [
    "BLOCK_BYTES",
    "NONCE_BYTES",
    "SUITES",
    "TAG_BYTES",
    "Aead",
    "Agreement",
    "Buffer",
    "CipherSuite",
    "Keystream",
    "Suite",
    "available_providers",
    "suite",
]

_LIBRARIES = ("libgcrypt", "openssl")
# The order of preference, for when the libraries are not timed on this machine. The first was the faster one on an x86
# core with AVX-512 and GFNI, in pieces of 256 KiB.
_AEAD_ORDER = {Cipher.AES_256: ("openssl", "libgcrypt"), Cipher.SM4: _LIBRARIES}
_KEYSTREAM_ORDER = {Cipher.AES_256: _LIBRARIES, Cipher.SM4: _LIBRARIES}


class Suite(Protocol):
    """A cipher suite: one row of the table above."""

    @property
    def name(self) -> str:
        """`aes`, `sm4` or `gm`."""

    @property
    def key_bytes(self) -> int:
        """Bytes of a cipher key: 32 for AES-256, 16 for SM4."""

    @property
    def agreement(self) -> Agreement:
        """The key agreement."""

    @property
    def compiled_keystream(self) -> int | None:
        """The cipher's number in the library that computes `keystream`; None if compiled code cannot call the library.

        `p2pfl.crypto.loops.Loops.mask` takes this number as its `algorithm`, and then generates masks without Python.
        """

    def hash(self, data: Buffer) -> bytes:
        """Return the 32-byte hash."""

    def hkdf(self, secret: bytes, salt: bytes, info: bytes, length: int) -> bytes:
        """Return `length` bytes by HKDF (RFC 5869) with the suite's hash.

        Raises:
            ValueError: `length` exceeds 255 hashes.
        """

    def aead(self, key: bytes) -> Aead:
        """Return the AEAD under `key` (`key_bytes`).

        Raises:
            ValueError: `key` has another length.
        """

    def keystream(self, key: bytes) -> Keystream:
        """Return the keystream under `key` (`key_bytes`).

        Raises:
            ValueError: `key` has another length.
        """


@dataclass(frozen=True)
class SuiteSpec:
    """The algorithms of a suite.

    Attributes:
        sm2_signatures: whether members sign with SM2 in addition to Ed25519.
    """

    agreement: Agreement
    agreement_name: str
    hash_name: str
    hash_algorithm: hashes.HashAlgorithm
    cipher: Cipher
    sm2_signatures: bool = False


_X25519 = X25519()
SUITES: Mapping[str, SuiteSpec] = {
    "aes": SuiteSpec(_X25519, "X25519", "SHA-256", hashes.SHA256(), Cipher.AES_256),
    "sm4": SuiteSpec(_X25519, "X25519", "SM3", hashes.SM3(), Cipher.SM4),
    "gm": SuiteSpec(Sm2Agreement(), "SM2", "SM3", hashes.SM3(), Cipher.SM4, sm2_signatures=True),
}


@dataclass(frozen=True)
class CipherSuite:
    """A suite with the libraries that can serve it. All of them have passed the known-answer tests.

    Attributes:
        clock: if given, the libraries are timed when a cipher is first used, and the fastest serves it. Otherwise the
            first library serves.
    """

    name: str
    terms: SuiteSpec
    aead_providers: tuple[Provider, ...]
    keystream_providers: tuple[Provider, ...]
    clock: Clock | None = field(default=None, repr=False)

    @property
    def aead_provider(self) -> Provider:
        """The library that encrypts messages. With AES, short messages may use another; see `aead`."""
        return _chosen_provider(fastest_aead, self.aead_providers, self.terms.cipher, self.clock)

    @property
    def keystream_provider(self) -> Provider:
        """The library that generates keystreams, from which the masks of secure sums are made."""
        return _chosen_provider(fastest_keystream, self.keystream_providers, self.terms.cipher, self.clock)

    @cached_property
    def compiled_keystream(self) -> int | None:
        """See `Suite.compiled_keystream`."""
        return compiled_algorithm(self.keystream_provider, self.terms.cipher)

    @property
    def key_bytes(self) -> int:
        """Bytes of a cipher key."""
        return self.terms.cipher.key_bytes

    @property
    def agreement(self) -> Agreement:
        """The suite's key agreement."""
        return self.terms.agreement

    def hash(self, data: Buffer) -> bytes:
        """Return the 32-byte hash; see `Suite.hash`."""
        if self.terms.hash_name == "SHA-256":  # hashlib is faster for short data, but may lack SM3.
            return hashlib.sha256(data).digest()
        digest = hashes.Hash(self.terms.hash_algorithm)
        digest.update(data)
        return digest.finalize()

    def hkdf(self, secret: bytes, salt: bytes, info: bytes, length: int) -> bytes:
        """Return `length` bytes by HKDF; see `Suite.hkdf`."""
        return HKDF(algorithm=self.terms.hash_algorithm, length=length, salt=salt, info=info).derive(secret)

    def aead(self, key: bytes) -> Aead:
        """Return the AEAD under `key`; see `Suite.aead`."""
        cipher = self.terms.cipher
        first = self.aead_providers[0]
        fastest = self.aead_provider
        if cipher is Cipher.AES_256 and fastest is not first:
            # The libraries were timed on long messages. Short ones stay with the first, whose calls cost the least.
            return BySize(short=first.aead(cipher, key), make_long=partial(fastest.aead, cipher, key))
        return fastest.aead(cipher, key)

    def keystream(self, key: bytes) -> Keystream:
        """Return the keystream under `key`; see `Suite.keystream`."""
        return self.keystream_provider.keystream(self.terms.cipher, key)


@cache
def available_providers() -> tuple[Provider, ...]:
    """Return the cipher libraries on this machine."""
    from p2pfl.crypto.providers import libgcrypt  # noqa: PLC0415 - loads numpy, which reading a charter does not need

    gcrypt = libgcrypt.load()
    return (OpenSsl(),) if gcrypt is None else (OpenSsl(), gcrypt)


def suite(name: str, providers: Sequence[Provider] | None = None, clock: Clock | None = None) -> CipherSuite:
    """Return a suite. The first call for a suite runs the known-answer tests; later calls return the same object.

    Args:
        name: `aes`, `sm4` or `gm`.
        providers: the libraries to choose from; by default all on this machine.
        clock: a function that returns seconds, to choose the fastest library on this machine. Without it, the order is
            fixed. See `p2pfl.crypto.providers.choice` for how long measuring takes.

    Raises:
        InvalidConfig: there is no such suite, or a library that it needs is not installed.
    """
    return _suite(name, available_providers() if providers is None else tuple(providers), clock)


@cache
def _suite(name: str, providers: tuple[Provider, ...], clock: Clock | None) -> CipherSuite:
    terms = SUITES.get(name)
    if terms is None:
        raise InvalidConfig(f"there is no suite {name[:20]!r}; use one of {', '.join(SUITES)}")
    if name == "gm":
        verify_installed()
    try:
        hashes.Hash(terms.hash_algorithm)
    except UnsupportedAlgorithm as error:
        raise _missing_algorithm(name, terms.hash_name) from error
    cipher = terms.cipher
    aead = _passing_providers(is_right_aead, cipher, _AEAD_ORDER[cipher], providers)
    keystream = _passing_providers(is_right_keystream, cipher, _KEYSTREAM_ORDER[cipher], providers)
    if not aead or not keystream:
        missing_mode = "CTR" if aead else "GCM"
        raise _missing_algorithm(name, f"{cipher}-{missing_mode}")
    return CipherSuite(name, terms, aead, keystream, clock)


def _passing_providers(
    is_right: Callable[[Provider, Cipher], bool], cipher: Cipher, order: Sequence[str], providers: Sequence[Provider]
) -> tuple[Provider, ...]:
    """Return the providers that pass the known-answer test `is_right`, in the `order` of their names."""
    named = (provider for name in order for provider in providers if provider.name == name)
    return tuple(provider for provider in named if is_right(provider, cipher))


@cache
def _chosen_provider(
    fastest: Callable[[Sequence[Provider], Cipher, Clock], Provider],
    providers: tuple[Provider, ...],
    cipher: Cipher,
    clock: Clock | None,
) -> Provider:
    """Choose a library once in each process. Threads that ask at once may get different ones, which is harmless."""
    return providers[0] if clock is None else fastest(providers, cipher, clock)


def _missing_algorithm(name: str, algorithm: str) -> InvalidConfig:
    return InvalidConfig(
        f"the suite {name} needs {algorithm}, which no library on this machine computes correctly; "
        "install cryptography from its wheel, or libgcrypt 1.9 or later"
    )
