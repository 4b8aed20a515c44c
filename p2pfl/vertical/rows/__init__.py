"""A member's local rows: normalized ids, labels, and the split into training and test set. Begin with `people.py`."""
