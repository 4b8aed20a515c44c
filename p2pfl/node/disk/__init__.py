"""A member's files: settings, keys, charters, the upload log, checkpoints and traces."""
