"""Vertical learning: members hold different columns about the same people. docs/design/vertical.md is the guide."""
