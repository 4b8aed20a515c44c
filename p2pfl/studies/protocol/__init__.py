"""The network protocols of studies, as machines without I/O.

Begin with `machine.py`: exact secure aggregation of one sum after another, and agreement on the answer.
`shares_machine.py` runs a study that needs circuits on secret shares.
"""
