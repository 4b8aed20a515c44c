"""The virtual-time network: the protocol machines of real peers, run under faults without sockets or a clock.

| file | what is in it |
|---|---|
| `simnet.py` | the network: runs the machines and carries out their effects |
| `network/` | its parts: hosts, links, timers, processes |
| `events.py`, `chance.py`, `keyring.py` | its virtual time, its randomness, and quick signatures |
| `faults.py`, `mixes.py`, `liars.py` | what goes wrong; drawn at random; how peers lie |
| `invariants/`, `averages.py`, `progress.py` | what must hold whatever goes wrong |
| `standard.py` | the standard network |
| `case.py`, `case_plans.py`, `case_checks.py` | the settings of a run on it; its charter; its invariants |
| `generations.py` | the terms that each release has added to new jobs |
| `replay.py` | traces, and their translation into words |
| `soak.py`, `shrink.py` | runs many seeds, and simplifies the cases that fail |
| `matrix/` | members that fail at each stage of a round |
| `absence.py` | peers that are away for many rounds |
"""
