"""The read operations. A read never changes anything that applying a log entry depends on.

dispatch       routes each read to its implementation
get            `get` operations at the current revision
list_keys      paginated range reads at any revision
txn            reads inside transactions, and `get` operations at a past revision
history        the versions of one key
list_leases    leases and their keys
watch_poll     one long-poll request of a watch
change_search  finds a watched range's past changes through its keys
range_index    matches changed keys to watched ranges
backup         a consistent backup, in parts
space          storage usage by key prefix
tail           summaries of recently applied log entries
"""
