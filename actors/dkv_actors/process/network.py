"""Opens and closes the node's sockets: the ZAP handler, the two ports, the links to other members,
and the event loop that serves them."""

import threading
from collections.abc import Callable
from typing import Any

import zmq

from dkv.limits import client_frame_bytes_max
from dkv.messages.codec import max_peer_frame_bytes
from dkv_actors.assembly import Actors
from dkv_actors.net.authenticator import ZapHandler, seed_ids
from dkv_actors.net.credentials import NodeCredentials
from dkv_actors.net.descriptors import raise_limit
from dkv_actors.net.mailbox import Context
from dkv_actors.net.peer_links import PeerLinks
from dkv_actors.net.sockets import CLIENT_DOMAIN, PEER_DOMAIN, ClientPort, PeerPort
from dkv_actors.process.event_loop import EventLoop
from dkv_actors.process.member_addresses import MemberAddresses
from dkv_actors.settings import Settings

_LAST_REPLIES_S = 0.6


class Network:
    """The open sockets. Nothing reads them until `loop` runs."""

    def __init__(
        self,
        settings: Settings,
        credentials: NodeCredentials,
        members: MemberAddresses,
        actors: Actors,
        report: Callable[[Any], None],
    ) -> None:
        """`report` gets letters for the node, from any thread. Raises `Fault` if a port is
        taken."""
        seed_ids()
        context: Context = zmq.Context(io_threads=2)
        self._context = context
        self.zap_handler = ZapHandler(
            context,
            credentials.keys.admitted(members.peer_list(credentials.keys)),
            insecure=not credentials.is_secure,
            files=raise_limit(),
            holder_of=actors.gateway.holder_of,
            say=report,
        )
        connections = self.zap_handler.connections
        connections[CLIENT_DOMAIN].ended = actors.gateway.connection_ended
        self.zap_handler.start()  # before the ports, which admit nobody without it
        frame_bytes_max = max_peer_frame_bytes(actors.limits)
        peer_port = PeerPort(
            context,
            settings.listen_peer,
            PEER_DOMAIN,
            credentials.peer_keys,
            frame_bytes_max,
            actors.consensus.counters,
            connections[PEER_DOMAIN],
        )
        client_port = ClientPort(
            context,
            settings.listen_client,
            CLIENT_DOMAIN,
            credentials.server_keys,
            client_frame_bytes_max(actors.limits),
            actors.gateway.counters,
            connections[CLIENT_DOMAIN],
            actors.gateway.unsent,
        )
        self.links = PeerLinks(
            context,
            settings.name,
            credentials.peer_keys,
            frame_bytes_max,
            actors.consensus.counters,
            self.zap_handler.arrivals,
            members.resolver,
            report,
        )
        self.loop = EventLoop(
            settings.name, context, actors, peer_port, client_port, self.links, report
        )
        self._ports = peer_port, client_port

    def close(self) -> None:
        """Close the sockets, after the event loop has ended. The last replies get 0.6 s to leave.

        A handshake that waits for the ZAP handler, which has ended, would block the context for
        ever (measured), and nothing is left to lose."""
        for port in self._ports:
            port.close()
        self.links.close()
        self.loop.close()
        terminating = threading.Thread(target=self._context.term, name="context", daemon=True)
        terminating.start()
        terminating.join(_LAST_REPLIES_S)
