"""Observe a cluster through its client ports, for `dkvctl` and the dashboard."""
