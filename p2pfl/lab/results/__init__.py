"""What a simulated run measures, and its folder, tables and figures."""
