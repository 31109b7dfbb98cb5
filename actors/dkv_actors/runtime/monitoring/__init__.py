"""How a node reports on itself: metrics, health checks and expiring certificates."""
