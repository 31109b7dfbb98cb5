"""The gateway actor, which serves the clients of a node. Start with `gateway.py`."""
