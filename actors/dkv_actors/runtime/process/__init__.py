"""The node as an operating system process: startup, shutdown, event loop, logging and metrics."""
