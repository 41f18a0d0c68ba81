"""Tasks for the workers of the tests."""
