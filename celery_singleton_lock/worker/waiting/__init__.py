"""Runs that wait for their lock in the main process, without a slot."""
