"""Migrations, which Django needs to create the permissions. They create no table."""
