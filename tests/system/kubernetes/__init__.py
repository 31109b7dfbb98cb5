"""dkv on a real Kubernetes: `make kubernetes-test`. CONTRIBUTING.md lists its variables.

cluster.sh, pause.c  a Kubernetes of one node, without a registry
cluster              the Kubernetes that the tests use, and how programs reach it
images               builds the images, and gives them to the cluster
namespace            one installation of dkv, and what an operator types there
application          the load; it runs in a pod
load                 starts that load, prints its figures, and checks its history
"""
