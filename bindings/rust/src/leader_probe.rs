//! Notices that a silent leader has been replaced, without waiting for a request to time out.
//!
//! A frozen leader keeps its connections open. While it is silent, the client sends probes
//! (`members` requests) to the other nodes. It abandons a node only if the node is both silent and
//! deposed, because silence alone may mean overload. This is rule C45 of docs/protocol.md.

use std::time::{Duration, Instant};

use crate::message::Attempt;
use crate::nodes::Nodes;

/// A node is silent if it has owed a response for this long, and has sent nothing in that time.
const SILENCE: Duration = Duration::from_millis(250);
/// The first probes are frequent, and last until an election with the default timeout is over.
/// After that the leader is probably just slow, so the interval doubles with each probe.
const FAST_PROBES: u32 = 40;
const DOUBLINGS_MAX: u32 = 6;
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The backoff starts over once no probe was needed for this long.
const BACKOFF_RESET: Duration = Duration::from_secs(10);

/// What the engine must do after [`LeaderProbe::check`].
#[derive(Default)]
pub(crate) struct Actions {
    /// The nodes to which to send a `members` request.
    pub ask: Vec<u64>,
    /// The nodes whose requests should move to other nodes.
    pub abandon: Vec<u64>,
}

pub(crate) struct LeaderProbe {
    check_at: Instant,
    probe_at: Instant,
    probe_count: u32,
}

impl LeaderProbe {
    pub fn new(now: Instant) -> Self {
        LeaderProbe { check_at: now, probe_at: now, probe_count: 0 }
    }

    /// Returns whether it is time to call [`Self::check`].
    pub fn is_due(&self, now: Instant) -> bool {
        now >= self.check_at
    }

    /// Looks for silent nodes. `awaited` holds the attempts that need a prompt response.
    pub fn check(&mut self, nodes: &Nodes, awaited: &[Attempt], now: Instant) -> Actions {
        self.check_at = now + INTERVAL_MIN;
        let mut actions = Actions::default();
        let mut candidates = Vec::new();
        let mut is_leader_silent = false;
        for node in nodes.ready() {
            let liveness = &node.liveness;
            let sent = awaited.iter().filter(|it| it.node == node.id).map(|it| it.sent);
            let since = sent.chain(liveness.asked_at).min();
            let is_silent = since.is_some_and(|it| now >= it.max(liveness.replied_at) + SILENCE);
            if liveness.is_deposed && is_silent {
                actions.abandon.push(node.id);
                self.probe_count = 0;
            } else if liveness.is_deposed && since.is_none() {
                // The node may hold watches, but only a prompt response can show that it is alive.
                actions.ask.push(node.id);
            } else if nodes.is_leader(node.id) {
                is_leader_silent |= is_silent;
            } else if liveness.asked_at.is_none() {
                candidates.push(node.id);
            }
        }
        if is_leader_silent && now >= self.probe_at && !candidates.is_empty() {
            actions.ask.extend(fastrand::choice(candidates));
            self.back_off(now);
        }
        actions
    }

    fn back_off(&mut self, now: Instant) {
        if now >= self.probe_at + BACKOFF_RESET {
            self.probe_count = 0;
        }
        self.probe_count = (self.probe_count + 1).min(FAST_PROBES + DOUBLINGS_MAX);
        self.probe_at = now + INTERVAL_MIN * (1 << self.probe_count.saturating_sub(FAST_PROBES));
    }
}
