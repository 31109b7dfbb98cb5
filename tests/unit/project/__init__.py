"""Checks of the repository itself: documentation, packaging and deployment files."""
