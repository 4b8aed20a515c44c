"""Metrics of a vertical model, and a confidence interval for what a partner adds. Begin with `measuring.py`."""
