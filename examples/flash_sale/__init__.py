"""A ticket sale on real workers: without a lock, with a SETNX lock, and with SingletonTask."""
