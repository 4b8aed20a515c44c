"""The parts of `stages/enroll.py`, the stage in which members agree who takes part in a sum."""
