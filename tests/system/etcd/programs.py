"""Finds the programs that the long tests run on the etcd port."""

import os
import shutil

import pytest


def program(name: str, variable: str, advice: str, folder: str = "") -> str:
    """Return the path of a program: in the folder that `variable` names, in `folder`, or on the
    PATH. If it is missing, skip the test with the advice."""
    folders = filter(None, (os.environ.get(variable), folder, os.environ["PATH"]))
    found = shutil.which(name, path=os.pathsep.join(folders))
    return found or pytest.skip(f"{name} is missing: {advice}, or name its folder in {variable}")
