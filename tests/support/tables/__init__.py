"""The tables whose rows are tests, and the programs that write their pages."""
