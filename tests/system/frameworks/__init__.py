"""The documented examples for Celery, Gunicorn, Django and pydantic-settings."""
