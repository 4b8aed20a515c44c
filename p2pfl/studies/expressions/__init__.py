"""Model formulas (`y ~ a + log(b)`) and row filters (`--where`). Both are untrusted input, and never run as code."""
