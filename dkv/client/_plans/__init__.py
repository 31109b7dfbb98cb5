"""Deployments and reverts: work out the changes to a prefix, then write them in one revision.

plan      the public types
planning  what a deployment or a revert has to change
layout    which keys under the prefix are managed, and where the others are
guards    the transaction, whose conditions cover the managed keys and no others
commit    sending it, and learning from a failure that only other keys have caused
"""
