"""What surrounds Raft: addresses, certificates, who is believed, and requests of operators."""
