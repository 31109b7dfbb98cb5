"""A naive reference model of the store, for differential testing.

The model does not use the logic of `dkv_actors.core.kv`.

- `store` holds keys, leases and history.
- `interpreter` executes a transaction, one operation at a time.
- `comparison` checks a real replica against the model after each log entry.
- `permissions` models access control.
- `generator` generates random transactions, and `role_changes` random changes of the access rules.
- `histories` generates histories with which the linearizability checker is tested.
"""
