"""Signing, comparing and merging charters, and the values derived from one. Read `signing.py` first.

draft    a charter that not all members have signed; after that it is *in force*
entry    a member's part of the charter, with its name and keys
salt     a member's secret random bytes. It commits to them when it *joins*, and reveals them when it signs
beacon   the shared random value that the salts give
"""
