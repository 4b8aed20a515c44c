"""Joint inference with a trained vertical model: scores, reason codes and drift. Begin with `scoring.py`."""
