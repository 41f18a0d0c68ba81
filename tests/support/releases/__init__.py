"""Records releases, and runs earlier ones beside the current code."""
