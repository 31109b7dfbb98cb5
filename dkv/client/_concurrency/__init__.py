"""Adapt the client to the application's threads, greenlets, event loops and forks."""
