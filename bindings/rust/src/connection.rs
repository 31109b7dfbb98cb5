//! The connection to one node: a DEALER socket and its ZeroMQ monitor.
//!
//! The socket is replaced after every failure. If libzmq reconnected it, a request could reach a
//! node whose certificate was not verified.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use zmq::{Context, DONTWAIT, PAIR, POLLIN, PollItem, Socket, SocketEvent};

use crate::credentials::{Credentials, Key};
use crate::error::Failure;
use crate::resolver::Resolver;
use crate::signals::uninterrupted;

const REPLY_BYTES_MAX: i64 = 64 << 20;
const REOPEN_MIN: Duration = Duration::from_millis(50);
const REOPEN_MAX: Duration = Duration::from_secs(1);
/// In effect never. With -1, libzmq would not report running out of file descriptors.
const LIBZMQ_RECONNECT_MS: i32 = 86_400_000;
const UNREACHABLE: &str =
    "cannot connect (check that the node is running and the address is correct)";
const NO_RESPONSE: &str = "connected, but no response (the node may be overloaded, or the \
    cluster may have lost quorum: check `dkvctl status`)";
const UNTRUSTED_SERVER: &str = "handshake failed (the address may be a proxy or published port \
    with no node behind it, or the node's server key is not in this client's trust file: check \
    that the bundle or trust file is up to date, that the node and the client use the same CA, and \
    that this is the client port)";
const NO_CREDENTIALS: &str = "handshake failed (the address may be a proxy or published port with \
    no node behind it, or the node requires a certificate, but this client is in insecure mode)";

const CONNECTED: u16 = SocketEvent::CONNECTED as u16;
const CONNECT_RETRIED: u16 = SocketEvent::CONNECT_RETRIED as u16;
const HANDSHAKE_SUCCEEDED: u16 = SocketEvent::HANDSHAKE_SUCCEEDED as u16;
const MONITORED_EVENTS: u16 = CONNECTED
    | CONNECT_RETRIED
    | HANDSHAKE_SUCCEEDED
    | SocketEvent::DISCONNECTED as u16
    | SocketEvent::HANDSHAKE_FAILED_NO_DETAIL as u16
    | SocketEvent::HANDSHAKE_FAILED_PROTOCOL as u16
    | SocketEvent::HANDSHAKE_FAILED_AUTH as u16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Connecting,
    Handshaking,
    Connected,
}

struct Sockets {
    socket: Socket,
    monitor: Socket,
}

/// Stops monitoring first: libzmq's I/O thread blocks forever if it sends an event to a closed
/// monitor. The `zmq` crate cannot remove a monitor, so this installs one with an empty event mask.
impl Drop for Sockets {
    fn drop(&mut self) {
        let unused_endpoint = format!("inproc://dkv-unused-{}", fastrand::u64(..));
        let _ = self.socket.monitor(&unused_endpoint, 0);
    }
}

fn receive_frame(socket: &Socket) -> Option<Vec<u8>> {
    uninterrupted(|| socket.recv_bytes(DONTWAIT)).ok()
}

/// What a connection has shown of its node's liveness and leadership. A new connection resets it.
pub(crate) struct Liveness {
    /// The Raft term in which the node last reported a leader.
    pub term: u64,
    /// When the node last sent anything.
    pub replied_at: Instant,
    /// Whether the node was replaced as the leader, and has sent nothing since.
    pub is_deposed: bool,
    /// Since when a `members` response has been awaited.
    pub asked_at: Option<Instant>,
}

impl Liveness {
    fn new(now: Instant) -> Self {
        Liveness { term: 0, replied_at: now, is_deposed: false, asked_at: None }
    }
}

/// The exchange of certificates, which must succeed before a connection carries other requests.
#[derive(Default)]
pub(crate) struct Authentication {
    /// Whether each side has accepted the other's certificate.
    pub is_accepted: bool,
    /// The ID of the `authenticate` request, once it has been sent.
    pub request_id: Option<u64>,
    /// When to repeat that request, unless it has succeeded.
    pub retry_at: Option<Instant>,
    /// Set if either side has rejected the other's certificate.
    pub error: Option<Failure>,
}

pub(crate) struct Connection {
    pub id: u64,
    pub address: String,
    /// Whether the address was given by the application rather than discovered.
    pub configured: bool,
    /// The node's name, from its `members` response.
    pub name: String,
    pub authentication: Authentication,
    /// The pinned key in use, if the connection is secure.
    pub server_key: Key,
    /// Whether the connection is down because of a failure, rather than still being opened.
    pub has_failed: bool,
    /// The ID of the latest `members` request.
    pub members_request: Option<u64>,
    /// When the last handshake succeeded.
    pub connected_at: Instant,
    /// After a failure, other nodes are preferred until this time.
    pub avoid_until: Instant,
    pub liveness: Liveness,
    /// A handshake has failed, and the engine has not reacted yet.
    pub handshake_failed: bool,
    resolver: Resolver,
    sockets: Option<Sockets>,
    phase: Phase,
    /// Why the last connection attempt failed.
    failure_reason: &'static str,
    open_at: Instant,
    /// How many server keys have failed since the last backoff.
    failed_keys: usize,
    failures: u32,
}

impl Connection {
    pub fn new(id: u64, address: &str, configured: bool, now: Instant) -> Self {
        let resolver = Resolver::new(address);
        let failure_reason =
            if resolver.is_ip_literal() { UNREACHABLE } else { "cannot resolve the host name" };
        Connection {
            id,
            address: address.into(),
            configured,
            name: String::new(),
            authentication: Authentication::default(),
            server_key: Key::default(),
            has_failed: false,
            members_request: None,
            connected_at: now,
            avoid_until: now,
            liveness: Liveness::new(now),
            handshake_failed: false,
            resolver,
            sockets: None,
            phase: Phase::Connecting,
            failure_reason,
            open_at: now,
            failed_keys: 0,
            failures: 0,
        }
    }

    pub fn is_connected(&self) -> bool {
        self.phase == Phase::Connected
    }

    pub fn is_ready(&self) -> bool {
        self.is_connected() && self.authentication.is_accepted
    }

    pub fn poll_items(&self) -> impl Iterator<Item = PollItem<'_>> {
        let sockets = self.sockets.iter().flat_map(|it| [&it.socket, &it.monitor]);
        sockets.map(|it| it.as_poll_item(POLLIN))
    }

    /// Opens the socket if a reconnect is due, and processes monitor events. Returns whether a new
    /// connection is ready, which a secure one is only after authentication.
    pub fn update(
        &mut self,
        context: &Context,
        credentials: Option<&Credentials>,
        now: Instant,
    ) -> bool {
        if self.sockets.is_none() && now >= self.open_at {
            self.open(context, credentials, now);
        }
        let mut is_new = false;
        while let Some(event) = self.next_event() {
            is_new |= event == HANDSHAKE_SUCCEEDED;
            self.handle_event(event, credentials, now);
        }
        is_new && self.is_ready()
    }

    pub fn send(&self, frame: &[u8]) -> bool {
        self.is_ready() && self.send_unauthenticated(frame)
    }

    pub fn send_unauthenticated(&self, frame: &[u8]) -> bool {
        let socket = self.sockets.as_ref().filter(|_| self.is_connected());
        socket.is_some_and(|it| uninterrupted(|| it.socket.send(frame, DONTWAIT)).is_ok())
    }

    pub fn receive(&self) -> Option<Vec<u8>> {
        receive_frame(&self.sockets.as_ref()?.socket)
    }

    /// Explains why the node is not responding, for use in error messages.
    pub fn describe_failure(&self) -> String {
        if let Some(error) = &self.authentication.error {
            return error.message.clone();
        }
        let reason = if self.is_connected() { NO_RESPONSE } else { self.failure_reason };
        format!("{}: {reason}", self.address)
    }

    fn open(&mut self, context: &Context, credentials: Option<&Credentials>, now: Instant) {
        let Some(ip_address) = self.resolver.resolved_address() else {
            if !self.resolver.is_resolving() {
                self.resolver.start_lookup();
                self.has_failed = true;
                self.open_at = now + REOPEN_MAX;
            }
            return;
        };
        match self.create_sockets(context, credentials, ip_address) {
            Ok(sockets) => self.sockets = Some(sockets),
            Err(_) => {
                self.failure_reason =
                    "cannot open a socket (check the open file limit with `ulimit -n`)";
                self.has_failed = true;
                self.open_at = now + REOPEN_MAX;
            }
        }
    }

    fn create_sockets(
        &mut self,
        context: &Context,
        credentials: Option<&Credentials>,
        ip_address: SocketAddr,
    ) -> zmq::Result<Sockets> {
        let socket = context.socket(zmq::DEALER)?;
        socket.set_linger(0)?;
        socket.set_immediate(true)?;
        socket.set_handshake_ivl(2000)?;
        socket.set_connect_timeout(2000)?;
        socket.set_heartbeat_ivl(1000)?;
        socket.set_heartbeat_timeout(3000)?;
        socket.set_heartbeat_ttl(3000)?;
        socket.set_reconnect_ivl(LIBZMQ_RECONNECT_MS)?;
        socket.set_maxmsgsize(REPLY_BYTES_MAX)?;
        if let Some(credentials) = credentials {
            if !credentials.server_keys.contains(&self.server_key) {
                self.server_key = credentials.server_keys[0];
            }
            socket.set_curve_serverkey(&self.server_key)?;
            socket.set_curve_publickey(&credentials.public_key)?;
            socket.set_curve_secretkey(&credentials.secret_key)?;
        }
        let monitor_endpoint = format!("inproc://dkv-monitor-{}-{}", self.id, fastrand::u64(..));
        uninterrupted(|| socket.monitor(&monitor_endpoint, i32::from(MONITORED_EVENTS)))?;
        let monitor = context.socket(PAIR)?;
        monitor.set_linger(0)?;
        uninterrupted(|| monitor.connect(&monitor_endpoint))?;
        socket.set_ipv6(ip_address.is_ipv6())?;
        uninterrupted(|| socket.connect(&format!("tcp://{ip_address}")))?;
        Ok(Sockets { socket, monitor })
    }

    fn next_event(&self) -> Option<u16> {
        // `recv_multipart` would lose the first frame if a signal interrupted it at the second.
        let monitor = &self.sockets.as_ref()?.monitor;
        let event = receive_frame(monitor)?;
        let _endpoint = receive_frame(monitor);
        Some(u16::from_ne_bytes(*event.first_chunk()?))
    }

    fn handle_event(&mut self, event: u16, credentials: Option<&Credentials>, now: Instant) {
        match event {
            CONNECTED => self.phase = Phase::Handshaking,
            HANDSHAKE_SUCCEEDED => {
                self.phase = Phase::Connected;
                self.connected_at = now;
                self.liveness = Liveness::new(now);
                self.failures = 0;
                self.failed_keys = 0;
                self.has_failed = false;
                self.authentication.is_accepted = credentials.is_none();
            }
            _ if self.phase != Phase::Handshaking => {
                self.failure_reason = UNREACHABLE;
                self.replace(now);
            }
            _ => self.handle_failed_handshake(credentials, now),
        }
    }

    /// Tries the next server key. The trust file lists two during a rotation.
    fn handle_failed_handshake(&mut self, credentials: Option<&Credentials>, now: Instant) {
        let Some(keys) = credentials.map(|it| &it.server_keys) else {
            self.failure_reason = NO_CREDENTIALS;
            return self.replace(now);
        };
        let next = keys.iter().position(|it| *it == self.server_key).map_or(0, |it| it + 1);
        self.server_key = keys[next % keys.len()];
        self.failed_keys += 1;
        if self.failed_keys < keys.len() {
            return self.reconnect();
        }
        self.failure_reason = UNTRUSTED_SERVER;
        self.handshake_failed = true;
        self.replace(now);
    }

    /// Closes the socket. A later `update` opens a new one with the current credentials.
    pub fn reconnect(&mut self) {
        self.sockets = None;
        self.phase = Phase::Connecting;
        self.authentication = Authentication::default();
    }

    /// Closes the socket after a failure, and schedules a new one with exponential backoff.
    fn replace(&mut self, now: Instant) {
        self.reconnect();
        self.has_failed = true;
        self.failed_keys = 0;
        self.resolver.start_lookup();
        let backoff = REOPEN_MAX.min(REOPEN_MIN * (1 << self.failures));
        if backoff < REOPEN_MAX {
            self.failures += 1;
        }
        self.open_at = now + backoff.mul_f64(0.5 + fastrand::f64() / 2.0);
    }
}
