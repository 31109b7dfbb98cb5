"""Build operations, send them as frames, and read their results."""
