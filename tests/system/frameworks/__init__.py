"""The documented examples for Celery, APScheduler, Django and pydantic-settings."""
