"""Drive one actor, or one part of a node, without the rest of the cluster."""
