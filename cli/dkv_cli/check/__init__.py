"""`dkvctl check`: test a running cluster, or what clients have recorded of one, for correctness.

command               the group, and `check history`, which reads recorded operations from files
linearizable_command  `check linearizable`: records a small workload, then checks it
hash_command          `check hash`: compares the state of all nodes
recorder              clients that record each operation with its answer
linearizability/      decides whether recorded operations are linearizable

The versions of a key (`dkvctl history`) are another matter: see `cli/dkv_cli/ctl/commands/history.py`.
"""
