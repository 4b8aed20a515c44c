"""Cryptographic primitives: no protocol state, no I/O, and no entropy of their own. Read `suite.py` first.

`masking/` has the arithmetic of secure aggregation, and `charter/` the signing of charters.

    suite       the charter's choice of algorithms: `aes`, `sm4` or `gm`
    provider    a library that implements a suite's ciphers
    keystream   the suite's block cipher in counter mode, used as a pseudorandom generator (PRG)
    identity    a peer's Ed25519 key, which its peer id contains
    domain      a label that a signature covers, so that it is valid for one purpose only
"""
