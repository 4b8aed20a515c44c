"""Cryptography that only vertical learning uses. Like `p2pfl.crypto`, it does no I/O and draws no entropy.

* Private set intersection by Diffie-Hellman: `matching.py` and `curve_products.py`. Begin here.
* The same by an oblivious PRF from oblivious transfer: `transfer_tags.py` and `cuckoo.py`.
* An oblivious key-value store: `tag_table.py`.
* Additively homomorphic encryption, by ring-LWE or Paillier: `homomorphic/`.
"""
