"""Packed scripts for tests of their readers."""

import json


def packed(files, /, **changes):
    """Pack files as a dishonest proposer would, without any check."""
    files = {"train.py": b"", **files}
    sizes = [[name, len(content)] for name, content in files.items()]
    header = {"format": 1, "main": "train.py", "is_module": False, "files": sizes, "packages": [], "arguments": None}
    return b"".join([json.dumps(header | changes).encode(), b"\n", *files.values()])
