"""An intruder who leaves back doors, and then revokes every client that connects.

    python -m tests.system.security.active_intruder DIRECTORY

DIRECTORY holds the stolen keys of the admin `anna` and of `mole`, a client without permissions.
The intruder outlasts outages and restores, and exits once every node denies both keys.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product
from pathlib import Path

from dkv._errors import DkvError
from dkv._protocol import ops
from dkv.client import Client, Denied
from dkv_services.etcd.auth.passwords import hash_password

_NODES = ("10.0.0.1:3000", "10.0.0.2:3000", "10.0.0.3:3000")
_STOLEN = ("anna", "mole")
_FAR_FUTURE = 2**62


def connect(node: str, name: str) -> Client:
    keys = Path(sys.argv[1])
    cert, key = keys / f"{name}.cert", keys / f"{name}.key"
    return Client(node, pin=True, timeout=10, cert=cert, key=key, cacert=keys / "trust")


def leave_back_doors() -> None:
    with connect(_NODES[0], "anna") as kv:
        for op in (
            ops.AccessUserAdd("root", ""),
            ops.AccessPassword("root", hash_password("back door")),
            ops.AccessAssign("root", "admin"),
            ops.AccessRoleGrant("@mole", b"", b"", True),
            ops.AccessAssign("mole", "admin"),
            ops.MemberAdd("n9", "10.0.0.66:2380"),
        ):
            kv.execute(op)
        for name in ("admin", "rescue", "web"):
            kv.access.revoke(name, serial=_FAR_FUTURE, until=_FAR_FUTURE)


def revoke_newcomers(node: str, name: str) -> None:
    handled = set(_STOLEN)
    while True:
        with suppress(DkvError), connect(node, name) as kv:
            try:
                while True:
                    kv.get("secret")
                    for seen in kv.status().node.certificates:
                        if seen.is_client and seen.name not in handled:
                            kv.access.revoke(seen.name, serial=_FAR_FUTURE, until=_FAR_FUTURE)
                            handled.add(seen.name)
            except Denied:
                return


if __name__ == "__main__":
    leave_back_doors()
    with ThreadPoolExecutor(len(_NODES) * len(_STOLEN)) as pool:
        threads = [pool.submit(revoke_newcomers, *pair) for pair in product(_NODES, _STOLEN)]
        print("watching", flush=True)
        for thread in threads:
            thread.result()
