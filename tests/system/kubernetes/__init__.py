"""Tests of the Helm chart on a real Kubernetes (`make kubernetes-test`).

CONTRIBUTING.md lists the variables, and `tests.support.kubernetes` provides the cluster. Helpers:

    images     builds the container images and loads them into the cluster
    namespace  installs and operates one dkv release, and runs the checked workload against it
"""
