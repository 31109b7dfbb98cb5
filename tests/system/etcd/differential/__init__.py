"""A differential test, which sends the same random calls to dkv and to a real etcd.

calls, kv_requests  generate the calls from a seed.
state               tracks the metadata of the stores that the other modules need.
stores              starts both stores, and sends a call to one of them.
comparison, watches compare the responses.
differences         lists the permitted differences, each with its sentence in the docs.
mismatch            is the error that reports any other difference.
"""
