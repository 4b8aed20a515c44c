"""The large payloads of a session, uploads and their sums: which a peer holds, accepts, and sends again."""
