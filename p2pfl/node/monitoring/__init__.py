"""What operators watch: status, logs, Prometheus metrics and health checks.

Read `status_file.py` first: the *status file* is a running peer's progress, folded from its trace events.
"""
