"""Build operations, send them to a real or simulated node, and read their results."""
