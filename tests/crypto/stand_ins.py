"""Cipher libraries that are slow or faulty, and a clock to time them by."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from p2pfl.core.errors import BadTag
from p2pfl.crypto.providers import Aead, Buffer, Cipher, Keystream
from tests.crypto.cipher_tools import OPENSSL


class Altered:
    """OpenSSL, except for what a test puts in its place."""

    name = "altered"
    version = "0"

    def __init__(
        self,
        alter_stream: Callable[[int, memoryview], None] | None = None,
        alter_sealed: Callable[[memoryview], None] | None = None,
        opens: bool | None = None,
    ) -> None:
        self._alter_stream, self._alter_sealed, self._opens = alter_stream, alter_sealed, opens

    def aead(self, cipher: Cipher, key: bytes) -> Aead:
        inner = OPENSSL.aead(cipher, key)

        def seal_into(nonce: bytes, plaintext: Buffer, associated: bytes, out: memoryview) -> None:
            inner.seal_into(nonce, plaintext, associated, out)
            if self._alter_sealed is not None:
                self._alter_sealed(out)

        def open_into(nonce: bytes, ciphertext: Buffer, associated: bytes, out: memoryview) -> None:
            if self._opens is False:
                raise BadTag("refused")
            try:
                inner.open_into(nonce, ciphertext, associated, out)
            except BadTag:
                if not self._opens:
                    raise

        return SimpleNamespace(seal_into=seal_into, open_into=open_into)

    def keystream(self, cipher: Cipher, key: bytes) -> Keystream:
        inner = OPENSSL.keystream(cipher, key)

        def expand_into(offset: int, out: memoryview) -> None:
            inner.expand_into(offset, out)
            if self._alter_stream is not None:
                self._alter_stream(offset, out)

        return SimpleNamespace(expand_into=expand_into)


class Clock:
    """Goes on when a library works."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def __call__(self) -> float:
        return self.seconds


class Paced(Altered):
    """OpenSSL, which takes the next of the given seconds for each call; the last again and again."""

    def __init__(self, clock: Clock, name: str, *seconds: float, **altered: Any) -> None:
        super().__init__(**altered)
        self.name = name
        self.calls = 0
        self._clock, self._seconds = clock, seconds

    def _paced(self, work: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any) -> None:
            work(*arguments)
            self._clock.seconds += self._seconds[min(self.calls, len(self._seconds) - 1)]
            self.calls += 1

        return call

    def aead(self, cipher: Cipher, key: bytes) -> Aead:
        inner = super().aead(cipher, key)
        return SimpleNamespace(seal_into=self._paced(inner.seal_into), open_into=inner.open_into)

    def keystream(self, cipher: Cipher, key: bytes) -> Keystream:
        return SimpleNamespace(expand_into=self._paced(super().keystream(cipher, key).expand_into))
