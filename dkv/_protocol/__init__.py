"""The protocol between clients and nodes, as specified in docs/protocol.md.

Start with `ops`, which declares every operation, and `frames`, which encodes requests and replies.
"""
