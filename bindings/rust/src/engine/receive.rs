//! The engine's receive path: replies, new connections, authentication and member discovery.

use std::mem;
use std::time::Duration;

use rmpv::Value;

use super::{ATTEMPT_TIMEOUT, Engine, REQUEST_BYTES_GUARANTEED};
use crate::connection::Authentication;
use crate::error::{Failure, Retry};
use crate::wire::{self, Reply};

const AUTHENTICATION_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MEMBERS_INTERVAL: Duration = Duration::from_secs(5);
const MEMBERS_INTERVAL_WITHOUT_LEADER: Duration = Duration::from_millis(300);
const TTL_MS: u64 = 5000;

impl Engine {
    /// Reads replies before monitor events, so that a reply that arrived just before a disconnect
    /// still counts.
    pub(super) fn receive(&mut self) {
        for node in self.nodes.ids() {
            while let Some(frame) = self.nodes.get(node).and_then(|it| it.receive()) {
                for mut reply in wire::replies(&frame) {
                    if reply.is_notice() {
                        self.handle_notice(node, reply.id);
                    } else {
                        self.check_credentials(&mut reply);
                        self.handle_reply(node, reply);
                    }
                }
            }
            if self.nodes.update(node, self.now) {
                self.request_members(node);
            }
            if self.nodes.get(node).is_some_and(|it| mem::take(&mut it.handshake_failed)) {
                self.reload_credentials();
            }
        }
    }

    /// Restarts an attempt's timeout. The node still counts as silent, because a leader that has
    /// been replaced may not know it yet.
    fn handle_notice(&mut self, node: u64, id: u64) {
        let Some(message) = self.attempts.get(&id).and_then(|it| self.messages.get_mut(it)) else {
            return;
        };
        if let Some(attempt) =
            message.in_flight.as_mut().filter(|it| (it.id, it.node) == (id, node))
        {
            attempt.timeout_at = self.now + message.wait + ATTEMPT_TIMEOUT;
        }
    }

    fn handle_reply(&mut self, node: u64, reply: Reply) {
        let Some(connection) = self.nodes.get(node) else {
            return;
        };
        connection.liveness.replied_at = self.now;
        connection.liveness.is_deposed = false;
        let id = reply.id;
        if connection.authentication.request_id == Some(id) {
            return self.handle_authentication(node, reply);
        }
        let is_verified = connection.authentication.is_accepted;
        if is_verified && connection.members_request == Some(id) {
            connection.liveness.asked_at = None;
            if let Some(Ok(result)) = reply.into_single_result() {
                self.handle_members(node, &result);
            }
            return;
        }
        let Some(&message_id) = self.attempts.get(&id) else {
            return;
        };
        let message = self.messages.get_mut(&message_id).expect("attempt should have a message");
        // A server that was not verified could guess the ID of a request to another node.
        if !is_verified && message.in_flight.is_none_or(|it| it.node != node) {
            return;
        }
        let refusal = message.apply_reply(reply, node);
        if message.is_settled() {
            self.remove_message(message_id);
        } else if let Some(failure) = refusal {
            self.handle_failure(message_id, id, node, failure);
        }
    }

    fn handle_failure(&mut self, message_id: u64, id: u64, node: u64, failure: Failure) {
        self.attempts.remove(&id);
        if failure.code == "certificate_required" {
            self.require_authentication(node, id);
        }
        self.nodes.update_leader(node, &failure, self.now);
        let message = self.messages.get_mut(&message_id).expect("attempt should have a message");
        if failure.retry == Retry::Other || failure.code == "no_leader" {
            self.nodes.avoid(node, self.now);
        }
        if failure.code == "session_lost" {
            self.session
                .take_if(|it| message.sequence.is_some_and(|(session, _)| session == it.id));
        }
        if message.record_failure(id, failure, self.now) {
            self.fail(message_id, None);
        }
    }

    /// Sends a request once, without retries, and returns its ID.
    pub(super) fn send_untracked(&mut self, node: u64, operation: Vec<Value>) -> Option<u64> {
        let id = self.new_id();
        let frame = wire::frame(id, [0; 3], TTL_MS, 1, &wire::pack(operation));
        self.nodes.get(node)?.send(&frame).then_some(id)
    }

    /// Sends the certificate if that is due. A repetition keeps its ID, so that a slow reply counts.
    pub(super) fn authenticate(&mut self, node: u64) {
        let Some(connection) = self.nodes.get(node).filter(|it| it.is_connected()) else {
            return;
        };
        let state = &mut connection.authentication;
        let is_due = state.retry_at.is_none_or(|at| self.now >= at && !self.messages.is_empty());
        if state.is_accepted || !is_due {
            return;
        }
        self.last_id += 1;
        let id = *state.request_id.get_or_insert(self.last_id);
        state.retry_at = Some(self.now + AUTHENTICATION_RETRY_INTERVAL);
        state.error = None;
        let credentials = self.nodes.credentials.as_ref().expect("the client should be secure");
        let operation = vec!["authenticate".into(), credentials.certificate.as_slice().into()];
        let frame = wire::frame(id, [0; 3], TTL_MS, 1, &wire::pack(operation));
        self.nodes.get(node).expect("connection should exist").send_unauthenticated(&frame);
    }

    fn handle_authentication(&mut self, node: u64, reply: Reply) {
        let outcome = reply.into_single_result().unwrap_or(Ok(Value::Nil)).and_then(|result| {
            let text = result["server_certificate"].as_slice().unwrap_or_default();
            self.nodes.verify_server(node, text)
        });
        let state = &mut self.nodes.get(node).expect("connection should exist").authentication;
        state.is_accepted = outcome.is_ok();
        state.error = outcome.err().filter(|it| it.retry == Retry::Never);
        state.retry_at = Some(self.now + AUTHENTICATION_RETRY_INTERVAL);
        if state.is_accepted {
            self.request_members(node);
        }
    }

    /// Starts authentication over, unless that has already happened after the request `failed_id`.
    fn require_authentication(&mut self, node: u64, failed_id: u64) {
        let state = &mut self.nodes.get(node).expect("connection should exist").authentication;
        if state.request_id.is_some_and(|id| id < failed_id) {
            *state = Authentication::default();
        }
    }

    pub(super) fn request_members(&mut self, node: u64) {
        let members = self.send_untracked(node, vec!["members".into()]);
        if let Some(connection) = self.nodes.get(node) {
            connection.members_request = members;
            connection.liveness.asked_at.get_or_insert(self.now);
        }
    }

    /// Periodically refreshes the member list while requests are pending.
    pub(super) fn refresh_members(&mut self) {
        if !self.nodes.leader_is_ready() {
            self.refresh_members_at =
                self.refresh_members_at.min(self.now + MEMBERS_INTERVAL_WITHOUT_LEADER);
        }
        if self.now >= self.refresh_members_at && !self.messages.is_empty() {
            self.refresh_members_at = self.now + MEMBERS_INTERVAL;
            if let Some(node) = self.nodes.choose(false, None, self.now) {
                self.request_members(node);
            }
        }
    }

    fn handle_members(&mut self, node: u64, result: &Value) {
        self.nodes.update_members(node, result);
        let limit = result["limits"]["request_bytes_max"].as_u64().unwrap_or(0);
        self.bytes_max = Some(REQUEST_BYTES_GUARANTEED.max(limit as usize));
    }
}
