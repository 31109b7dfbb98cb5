"""The test cases for a node: messages over real connections, and the answers that must come back.

They write only keys that begin with the client's `name`, which are deleted at the end.
"""
