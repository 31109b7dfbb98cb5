"""A naive model of the store, to compare dkv with. It shares no code with `dkv/kv`.

store          keys, leases and history; what a log entry does to them
interpreter    executes a transaction, one operation after the other
comparison     gives each entry to the model and to a real state, and compares them
rights         the rules of access, and a store that obeys them
drawing        draws transactions at random
"""
