"""What the package needs of Celery beyond its user guide, and what it adds to its objects."""
