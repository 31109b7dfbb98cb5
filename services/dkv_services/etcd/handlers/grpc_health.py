"""The standard gRPC health service, grpc.health.v1.Health.

As in etcd, a member without a leader is still SERVING, so a liveness probe does not restart every
member when the quorum is lost. The only service name is "", which stands for the whole server.
"""

import asyncio
from collections.abc import AsyncIterator

from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import NOT_FOUND, EtcdError
from dkv_services.etcd.health import HealthEndpoints
from dkv_services.etcd.proto import etcd_pb2 as pb

_WATCH_INTERVAL_S = 1.0


async def check(call: EtcdCall, request: pb.HealthCheckRequest) -> pb.HealthCheckResponse:
    """Report whether the node is live."""
    if request.service:
        raise EtcdError(NOT_FOUND, "unknown service")
    if await call.node.singleton(HealthEndpoints).liveness_problem():
        return pb.HealthCheckResponse(status=pb.HealthCheckResponse.NOT_SERVING)
    return pb.HealthCheckResponse(status=pb.HealthCheckResponse.SERVING)


async def watch(
    call: EtcdCall, request: pb.HealthCheckRequest
) -> AsyncIterator[pb.HealthCheckResponse]:
    """Report the current status, and then every change."""
    if request.service:
        yield pb.HealthCheckResponse(status=pb.HealthCheckResponse.SERVICE_UNKNOWN)
        await asyncio.Future()  # The protocol requires the stream to stay open.
    last_status = None
    while True:
        response = await check(call, request)
        if response.status != last_status:
            last_status = response.status
            yield response
        await asyncio.sleep(_WATCH_INTERVAL_S)
