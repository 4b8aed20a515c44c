"""Noise XX written out, without the package `noiseprotocol` on which our handshake is built."""

import hashlib
import hmac

from Crypto.Cipher import AES
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes


def aes_gcm(key, nonce, associated, plaintext):
    return b"".join(AES.new(key, AES.MODE_GCM, nonce=nonce).update(associated).encrypt_and_digest(plaintext))


def sm4_gcm(key, nonce, associated, plaintext):
    cipher = Cipher(algorithms.SM4(key[:16]), modes.GCM(nonce)).encryptor()
    cipher.authenticate_additional_data(associated)
    return cipher.update(plaintext) + cipher.finalize() + cipher.tag


SUITES = {
    "aes": (b"Noise_XX_25519_AESGCM_SHA256", "sha256", aes_gcm),
    "sm4": (b"Noise_XX_25519_SM4GCM_SM3", "sm3", sm4_gcm),
}
PATTERN = (("e",), ("e", "ee", "s", "es"), ("s", "se"))


class SymmetricState:
    def __init__(self, suite):
        name, self.hash_name, self.encrypt = SUITES[suite]
        self.hash = self.chaining_key = name.ljust(32, b"\0")
        self.key = None
        self.nonce = 0

    def hkdf(self, secret):
        extracted = hmac.digest(self.chaining_key, secret, self.hash_name)
        first = hmac.digest(extracted, b"\1", self.hash_name)
        return first, hmac.digest(extracted, first + b"\2", self.hash_name)

    def mix_hash(self, data):
        self.hash = hashlib.new(self.hash_name, self.hash + data).digest()
        return data

    def mix_key(self, secret):
        self.chaining_key, self.key = self.hkdf(secret)
        self.nonce = 0

    def encrypt_and_hash(self, data):
        if self.key is not None:
            data = self.encrypt(self.key, self.nonce.to_bytes(12), self.hash, data)
            self.nonce += 1
        return self.mix_hash(data)


def transcript(suite, statics, ephemerals, prologue, payloads):
    """Yield the message for each payload. The ends take turns, also after the handshake's three messages.

    `statics` and `ephemerals` have the private keys of the initiator and of the responder.
    """
    load = X25519PrivateKey.from_private_bytes
    keys = {"s": [*map(load, statics)], "e": [*map(load, ephemerals)]}
    state = SymmetricState(suite)
    state.mix_hash(prologue)
    for number, steps in enumerate(PATTERN):
        message = b""
        for step in steps:
            if step in keys:
                public = keys[step][number % 2].public_key().public_bytes_raw()
                message += state.mix_hash(public) if step == "e" else state.encrypt_and_hash(public)
            else:
                state.mix_key(keys[step[0]][0].exchange(keys[step[1]][1].public_key()))
        yield message + state.encrypt_and_hash(payloads[number])
    sending_keys = state.hkdf(b"")
    for number, payload in enumerate(payloads[3:]):
        yield state.encrypt(sending_keys[1 - number % 2], (number // 2).to_bytes(12), b"", payload)
