"""Exact secure aggregation over all members, for studies and for the shared values of a training.

Begin with `machine.py`: one sum after another, and agreement on the answer. A sum needs all members, or gives nothing.
"""
