"""DP-SGD in a script: `federation.private`, and what a job with it forbids. Only `rules.py` loads no torch."""
