"""What the tests share. pytest has the folder above this one on its ``pythonpath``."""
