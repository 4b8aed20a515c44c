"""The checks that a sum passes before anybody adopts it."""
