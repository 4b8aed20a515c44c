"""How simulated peers average their vectors, and what that costs."""
