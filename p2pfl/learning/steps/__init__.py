"""Local steps, on which both `dp_sgd` and `trainers` build. Read `local_steps.py` first."""
