"""A ticket sale on real workers, with no lock, a SETNX lock, redis-py's Lock and SingletonTask."""
