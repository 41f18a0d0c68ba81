"""The worker's main process: receives runs, parks them, and cleans up after dead children."""
