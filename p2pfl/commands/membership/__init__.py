"""The commands that found a consortium or change its charter: `invite`, `join`, `sign`, `change` and `charter`."""
