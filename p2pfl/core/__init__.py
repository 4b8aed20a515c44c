"""The types, settings and formats that every layer shares; imports nothing of ours.

Read `machine.py` first, then `charter.py`. Users' words are in the glossary of docs/troubleshooting.md, and those of
the protocols in `p2pfl.gossip`.

* *Terms* are the settings that all members sign. A *draft* is a charter that still lacks signatures.
* A *salt* is one member's share of the randomness from which groups are drawn.
* A *machine* is a protocol without I/O. Its *driver* feeds it inputs, and carries out its effects.
* A *vector* is the flat float32 array that peers average.
* The *trace* is a peer's log of the events of a training.
"""
