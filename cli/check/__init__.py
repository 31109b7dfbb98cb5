"""Records what clients saw of a cluster, and checks that it is linearizable."""
