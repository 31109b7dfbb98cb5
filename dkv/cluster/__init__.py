"""Who the members are outside Raft: their addresses and certificates, and who is believed."""
