"""Record-level differential privacy with DP-SGD, for tasks and scripts. Read `steps.py` first."""
