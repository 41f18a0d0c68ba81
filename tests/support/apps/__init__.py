"""The Celery apps and Django projects that workers run."""
