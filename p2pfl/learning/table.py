"""Names that programs, and users' copies of the built-in tasks, import from here; see `p2pfl.tables`."""

from p2pfl.tables.check import CheckedTable, InputLayout, check_table

__all__ = ["CheckedTable", "InputLayout", "check_table"]
