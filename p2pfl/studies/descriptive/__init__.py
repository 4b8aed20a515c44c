"""Descriptive statistics by group: column summaries, standardized mean differences, and the "Table 1" of a paper."""
