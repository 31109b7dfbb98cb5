"""How a client shares its work between threads, tasks and event loops."""
