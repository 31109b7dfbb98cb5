//! The connection pool: discovers members, tracks the leader and selects a node for each request.

use std::time::{Duration, Instant};

use rmpv::Value;
use zmq::{Context, PollItem};

use crate::connection::Connection;
use crate::credentials::Credentials;
use crate::error::Failure;
use crate::wire::text;

// The limit on discovered nodes. Configured endpoints do not count.
const CONNECTIONS_MAX: usize = 16;
/// This outlasts the heartbeat timeout, after which a frozen node is disconnected.
const AVOID_DURATION: Duration = Duration::from_secs(5);

pub(crate) struct Nodes {
    context: Context,
    pub credentials: Option<Credentials>,
    connections: Vec<Connection>,
    leader: String,
    last_id: u64,
    round_robin: usize,
}

impl Nodes {
    pub fn new(context: Context, endpoints: &[String], credentials: Option<Credentials>) -> Self {
        let leader = String::new();
        let mut nodes =
            Nodes { context, credentials, connections: vec![], leader, last_id: 0, round_robin: 0 };
        for address in endpoints {
            nodes.add(address, true);
        }
        nodes
    }

    fn add(&mut self, address: &str, configured: bool) {
        if self.connections.iter().all(|it| it.address != address) {
            self.last_id += 1;
            let now = Instant::now();
            self.connections.push(Connection::new(self.last_id, address, configured, now));
        }
    }

    pub fn ids(&self) -> Vec<u64> {
        self.connections.iter().map(|it| it.id).collect()
    }

    pub fn get(&mut self, id: u64) -> Option<&mut Connection> {
        self.connections.iter_mut().find(|it| it.id == id)
    }

    pub fn ready(&self) -> impl Iterator<Item = &Connection> {
        self.connections.iter().filter(|it| it.is_ready())
    }

    pub fn poll_items(&self) -> impl Iterator<Item = PollItem<'_>> {
        self.connections.iter().flat_map(Connection::poll_items)
    }

    /// Processes a connection's events. Returns whether it has become ready.
    pub fn update(&mut self, id: u64, now: Instant) -> bool {
        let connection = self.connections.iter_mut().find(|it| it.id == id);
        connection.is_some_and(|it| it.update(&self.context, self.credentials.as_ref(), now))
    }

    /// Returns whether the connection has been up continuously since `time`.
    pub fn is_up_since(&self, id: u64, time: Instant) -> bool {
        let is_up = |it: &Connection| it.is_connected() && it.connected_at <= time;
        self.connections.iter().any(|it| it.id == id && is_up(it))
    }

    /// Selects a node. Writes go to the leader if it is known and healthy, and reads go
    /// round-robin.
    pub fn choose(&mut self, write: bool, preferred: Option<u64>, now: Instant) -> Option<u64> {
        let is_healthy = |it: &&Connection| it.is_ready() && now >= it.avoid_until;
        let preferred =
            self.connections.iter().find(|it| Some(it.id) == preferred && is_healthy(it));
        if let Some(preferred) = preferred {
            return Some(preferred.id);
        }
        if let Some(leader) = self.by_name(&self.leader).filter(|it| write && is_healthy(it)) {
            return Some(leader.id);
        }
        self.round_robin = self.round_robin.wrapping_add(1);
        let (after, before) = self.connections.split_at(self.round_robin % self.connections.len());
        let ready = || before.iter().chain(after).filter(|it| it.is_ready());
        let found = ready().find(is_healthy).or_else(|| ready().min_by_key(|it| it.avoid_until));
        found.map(|it| it.id)
    }

    /// Returns an error if authentication has failed on every reachable node. One failure is not
    /// enough, because that node's clock or files may be at fault.
    pub fn authentication_error(&self) -> Option<&Failure> {
        let reachable = self.connections.iter().filter(|it| !it.has_failed);
        reachable.map(|it| it.authentication.error.as_ref()).reduce(Option::and)?
    }

    /// Checks the certificate that a node has presented.
    pub fn verify_server(&self, id: u64, text: &[u8]) -> Result<(), Failure> {
        let node = self.connections.iter().find(|it| it.id == id).expect("connection should exist");
        let credentials = self.credentials.as_ref().expect("only a secure client authenticates");
        credentials.verify_server(text, &node.server_key, &node.address)
    }

    /// Prefers other nodes over this one for `AVOID_DURATION`.
    pub fn avoid(&mut self, id: u64, now: Instant) {
        if let Some(connection) = self.get(id) {
            connection.avoid_until = now + AVOID_DURATION;
        }
    }

    /// Avoids a deposed leader. Its requests move only once for each leader change.
    pub fn abandon(&mut self, id: u64, now: Instant) {
        self.avoid(id, now);
        if let Some(connection) = self.get(id) {
            connection.liveness.is_deposed = false;
        }
    }

    pub fn is_leader(&self, id: u64) -> bool {
        !self.leader.is_empty() && self.ready().any(|it| it.id == id && it.name == self.leader)
    }

    /// Records the leader hint of an error response.
    pub fn update_leader(&mut self, from: u64, failure: &Failure, now: Instant) {
        if failure.leader.is_empty() {
            if self.is_leader(from) && matches!(failure.code.as_str(), "not_leader" | "no_leader") {
                self.leader.clear();
            }
            return;
        }
        // An error has no term, so it cannot replace a known leader with a node that has just
        // failed.
        let named = self.by_name(&failure.leader);
        let has_failed = named.is_some_and(|it| it.liveness.is_deposed || now < it.avoid_until);
        if self.leader.is_empty() || !has_failed {
            self.set_leader(from, &failure.leader);
        }
    }

    /// A lagging node may name the leader of an earlier term, which is ignored. Terms are kept per
    /// connection, because they start over if the cluster is recreated.
    fn record_leader(&mut self, from: u64, leader: &str, term: u64) {
        if leader.is_empty() {
            if self.is_leader(from) {
                self.leader.clear();
            }
        } else if self.ready().all(|it| it.liveness.term <= term) {
            if let Some(connection) = self.get(from) {
                connection.liveness.term = term;
            }
            self.set_leader(from, leader);
        }
    }

    fn set_leader(&mut self, from: u64, leader: &str) {
        for node in &mut self.connections {
            if node.name == leader {
                node.liveness.is_deposed = false;
            } else if !self.leader.is_empty() && node.name == self.leader && node.id != from {
                node.liveness.is_deposed = true;
            }
        }
        self.leader = leader.into();
    }

    /// Applies a `members` response: connects to new members and disconnects from removed ones.
    pub fn update_members(&mut self, from: u64, result: &Value) {
        if let Some(connection) = self.get(from) {
            connection.name = text(&result["node"]);
        }
        self.record_leader(from, &text(&result["leader"]), result["term"].as_u64().unwrap_or(0));
        let members = result["members"].as_array().into_iter().flatten();
        let known: Vec<_> = members
            .map(|it| (text(&it["name"]), text(&it["client_address"])))
            .filter(|(_, address)| !address.is_empty())
            .collect();
        if known.is_empty() {
            return;
        }
        for (name, address) in &known {
            // A node may be known under another address than the one that it advertises.
            let learned = self.connections.iter().filter(|it| !it.configured).count();
            if self.by_name(name).is_none() && learned < CONNECTIONS_MAX {
                self.add(address, false);
            }
        }
        self.connections
            .retain(|it| it.configured || known.iter().any(|(_, address)| *address == it.address));
    }

    pub fn leader_is_ready(&self) -> bool {
        self.by_name(&self.leader).is_some_and(Connection::is_ready)
    }

    /// Explains why no node is responding, for use in error messages.
    pub fn describe_failure(&self) -> String {
        let reasons: Vec<_> = self.connections.iter().map(Connection::describe_failure).collect();
        reasons.join("; ")
    }

    fn by_name(&self, name: &str) -> Option<&Connection> {
        self.connections.iter().find(|it| !name.is_empty() && it.name == name)
    }
}
