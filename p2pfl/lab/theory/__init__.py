"""The theory that the simulator needs: schedules of mixing matrices, compressors and robust rules."""
