"""Helpers that run the dashboard and open it in a browser."""
