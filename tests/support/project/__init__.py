"""Read the project's own pages, commands and alerts."""
