"""Names that programs import from here; see `p2pfl.node.disk.table_files`."""

from p2pfl.node.disk.table_files import Column, Table, as_csv, verify_output, write_table

__all__ = ["Column", "Table", "as_csv", "verify_output", "write_table"]
