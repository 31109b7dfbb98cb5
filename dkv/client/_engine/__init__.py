"""The non-blocking core of both clients.

core                        connects the retry logic to sockets and a clock
calls, grouping             build operations, and batch them into messages
page_options                the keyword arguments of a listing (generated)
retries                     retries, failover and deadlines, without I/O
node_selector               chooses a node for each message
leader_probe, health_check  notice a new leader, and whether the cluster is available
session                     sequence numbers, with which the cluster deduplicates writes
connections, node_socket    the ZeroMQ sockets
socket_factory              the ZeroMQ context that a process's clients share
certificate_expiry          warns before a certificate expires
"""
