"""Runs the actors in a real process, with sockets, files, threads and a clock.

`assembly` builds the actors from a data directory, and `facade` is the only way to reach them
afterwards. `process.node` starts and stops everything.
"""
