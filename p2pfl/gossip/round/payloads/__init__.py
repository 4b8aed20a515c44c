"""The uploads and results of a session: which a peer holds and accepts. Read `chunk_store.py` first."""
