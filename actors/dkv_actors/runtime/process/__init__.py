"""The node as an operating system process: startup, joining, the event loop and shutdown."""
