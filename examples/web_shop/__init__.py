"""A ticket shop with FastAPI, SQLite and Celery."""
