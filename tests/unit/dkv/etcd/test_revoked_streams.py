"""The node sees only the shared user, so the port must end the streams of a revoked certificate."""

import asyncio

from dkv.etcd.auth.authenticator import PUBLIC_METHODS, Authenticator
from dkv.etcd.errors import PERMISSION_DENIED
from dkv.etcd.proto.methods import METHODS
from tests.support.etcd.handlers import PortFixture, expect_error, with_port


@with_port
async def test_revoking_a_certificate_ends_every_kind_of_stream(port: PortFixture) -> None:
    port.node.settings = port.node.settings._replace(
        keys=("", "", ""), token_key="00", shared_user="clients"
    )
    await port.kv.access_user("clients", "admin")
    authenticator = Authenticator(port.node)

    async def revoke_during(method: str) -> None:
        name = f"caller-of-{method}"
        certificate = {
            "subject": [[("commonName", name)]],
            "notBefore": "Jan  1 00:00:01 1970 GMT",
            "notAfter": "Jan  1 00:00:00 2200 GMT",
        }
        async with authenticator.authenticate(method, "", certificate) as (_user, kv):
            if kv not in port.clients:
                port.clients.append(kv)
            await port.kv.request("access_revoke", name=name, serial=1_000, until=2**32)
            await authenticator.catch_up()
            await asyncio.sleep(0)

    for method in METHODS.values():
        if method.streams_responses and method.name not in PUBLIC_METHODS:
            code, _message = await expect_error(revoke_during(method.name))
            assert code == PERMISSION_DENIED
