"""Text that the package writes: users' values in it, our fixed phrases, and the log."""
