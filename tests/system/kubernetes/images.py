"""Builds the images of this checkout and of release 0.4.0, and gives them to the cluster.

KUBE_IMAGE is their repository. Docker keeps the last build of each, so that the next one is quick.
"""

import os
import subprocess
import tempfile
from pathlib import Path

from tests.system.compose.project import Missing, base_image, run
from tests.support.kubernetes.cluster import ROOT, Cluster

_COMMIT_OF_0_4_0 = "c654c61a57cde61771fc16910e0fe66c5e9d3ef6"


def this_image(cluster: Cluster) -> str:
    """Return the name of this checkout's image."""
    return _provide(cluster, ROOT, "checkout")


def image_of_0_4_0(cluster: Cluster) -> str:
    """Return the name of that release's image. Raises `Missing` if git does not have it."""
    with tempfile.TemporaryDirectory(prefix="dkv-0.4.0-") as directory:
        archive = subprocess.run(
            f"git archive {_COMMIT_OF_0_4_0}", shell=True, cwd=ROOT, capture_output=True
        )
        if archive.returncode:
            raise Missing(f"release 0.4.0 is built from commit {_COMMIT_OF_0_4_0}, which git lacks")
        run("tar", "-x", "--no-same-owner", "-C", directory, input=archive.stdout)
        return _provide(cluster, Path(directory), "0.4.0", "--build-arg", "COMPILE=0")


def _provide(cluster: Cluster, source: Path, tag: str, *options: str) -> str:
    """The name in the cluster has the image's id, so a cluster that is used again runs no older
    build."""
    built = f"{os.environ.get('KUBE_IMAGE') or 'dkv-kubernetes-test'}:{tag}"
    options += ("--build-arg", f"BASE_IMAGE={base_image()}", "--file", "compose/Dockerfile")
    identity = run("docker", "build", "--quiet", "--tag", built, *options, ".", cwd=source)
    name = f"{built}-{identity[-12:]}"
    run("docker", "tag", identity, name)
    try:
        cluster.load(name)
    finally:
        run("docker", "image", "rm", name)
    return name
