"""The randomized simulation: a seed determines a cluster, its workload and its faults.

`runner.run_seed` runs one seed. `make sim SEEDS=1000 FROM=1` runs many seeds on all cores.

- `plan` derives the configuration and the fault schedule from the seed.
- `production` adds storage limits, backups and heavier workloads to a plan.
- `focus` limits a plan to selected applications and faults.
- `runner` executes a plan, using `faults` and `churn` (membership changes).
- `clients` send raw requests, and `history_check` checks them for linearizability.
- `applications` use the real client library, and `checks` compares them with a reference model.
- `report` collects statistics.
"""
