"""Opens and closes a node's ZeroMQ sockets."""

import threading
from collections.abc import Callable
from typing import Any

import zmq

from dkv._host.c_random import seed_c_random
from dkv._protocol.status import NodeStatus
from dkv_actors.core.limits import MAX_CLIENT_FRAME_BYTES
from dkv_actors.core.messages.codec import MAX_PEER_FRAME_BYTES
from dkv_actors.runtime.facade import ActorFacade
from dkv_actors.runtime.net.authenticator import ZapHandler
from dkv_actors.runtime.net.client_certificates import ClientCertificates
from dkv_actors.runtime.net.credentials import NodeCredentials
from dkv_actors.runtime.net.descriptors import raise_open_file_limit
from dkv_actors.runtime.net.mailbox import Context
from dkv_actors.runtime.net.peer_links import PeerLinks
from dkv_actors.runtime.net.sockets import CLIENT_DOMAIN, PEER_DOMAIN, ClientPort, PeerPort
from dkv_actors.runtime.process.event_loop import EventLoop
from dkv_actors.runtime.process.member_addresses import MemberAddresses
from dkv_actors.runtime.settings import Settings

_CLOSE_TIMEOUT_S = 0.6


class Network:
    """The peer and client ports, and the objects that serve them.

    Args:
        settings: The node's settings.
        credentials: The node's certificates and keys.
        members: The addresses of the other members.
        actors: The actors for the event loop to run.
        report: Receives messages for the main thread. It is called from several threads.
        collect_status: Returns the node's status. It is called on the event loop's thread.

    Attributes:
        zap_handler: Authenticates new connections (ZAP is ZeroMQ's authentication protocol).
        client_certificates: Tracks the certificates of recent clients.
        links: The outgoing connections to other members.
        loop: The event loop. The sockets are not read until the caller runs it.

    Raises:
        FatalError: A port is already in use.
    """

    def __init__(
        self,
        settings: Settings,
        credentials: NodeCredentials,
        members: MemberAddresses,
        actors: ActorFacade,
        report: Callable[[Any], None],
        collect_status: Callable[[], NodeStatus],
    ) -> None:
        seed_c_random()  # Makes libzmq's own routing ids unpredictable.
        context: Context = zmq.Context(io_threads=2)
        self._context = context
        self.zap_handler = ZapHandler(
            context,
            credentials.keys.peers,  # Until consensus has published the members' keys.
            insecure=not credentials.is_secure,
            max_open_files=raise_open_file_limit(),
            get_key_holder=actors.find_key_holder,
            log=report,
        )
        # Open connections are tracked per port, under the port's ZAP domain.
        connections = self.zap_handler.connections
        self.client_certificates = ClientCertificates(
            lambda: credentials.keys.client_trust,
            lambda: [connection.id for connection in connections[CLIENT_DOMAIN].all()],
        )
        self.zap_handler.start()  # The ports reject all connections until the handler runs.
        peer_port = PeerPort(
            context,
            settings.listen_peer,
            PEER_DOMAIN,
            credentials.peer_keys,
            MAX_PEER_FRAME_BYTES,
            actors.consensus.counters,
            connections[PEER_DOMAIN],
        )
        client_port = ClientPort(
            context,
            settings.listen_client,
            CLIENT_DOMAIN,
            credentials.server_keys,
            MAX_CLIENT_FRAME_BYTES,
            actors.gateway.counters,
            connections[CLIENT_DOMAIN],
            actors.unsent,
        )
        self.links = PeerLinks(
            context,
            settings.name,
            credentials.peer_keys,
            MAX_PEER_FRAME_BYTES,
            actors.consensus.counters,
            self.zap_handler.incoming_peers,
            members.resolver,
            report,
        )
        self.loop = EventLoop(
            settings.name,
            context,
            actors,
            peer_port,
            client_port,
            self.links,
            report,
            collect_status,
            self.client_certificates.record,
        )
        connections[PEER_DOMAIN].on_disconnect = self.loop.notify_peer_disconnected
        connections[CLIENT_DOMAIN].on_close = self.loop.notify_client_disconnected
        self._ports = peer_port, client_port

    def close(self) -> None:
        """Close the sockets after the event loop has stopped, briefly waiting for unsent responses.

        The wait is bounded because terminating the context can block forever if a handshake is
        waiting for the ZAP handler, which has already stopped.
        """
        for port in self._ports:
            port.close()
        self.links.close()
        self.loop.close()
        thread = threading.Thread(target=self._context.term, name="context", daemon=True)
        thread.start()
        thread.join(_CLOSE_TIMEOUT_S)
