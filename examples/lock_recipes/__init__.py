"""Common Redis lock recipes, each with the failure that breaks it."""
