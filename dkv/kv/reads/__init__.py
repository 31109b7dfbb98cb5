"""Answers reads from a replica's state. No read changes anything that an entry depends on.

dispatch        which function answers which operation; `hash`
get             gets of the present state
backup          a backup in parts, as of the moment at which it began
list_keys       `list`, as of any revision
history         the versions of one key
txn             the reads of a transaction; a get as of an older revision
list_leases     `leases`
space           how many bytes the keys take, by prefix
poll            one poll of a watch; watch_matching.py finds the watched ranges of a key
tail            the entries that were applied last
"""
