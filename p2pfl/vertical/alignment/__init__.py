"""Entity alignment: finds the ids that all members have, by private set intersection. Begin with `matching.py`."""
