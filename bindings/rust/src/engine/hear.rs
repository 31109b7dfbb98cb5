//! The engine's ear: replies, connections that come up, certificates and members.

use std::mem;
use std::time::Duration;

use rmpv::Value;

use super::{Engine, BYTES_SAFE};
use crate::error::{Failure, Retry};
use crate::wire::{self, Reply};

const PRESENT_AGAIN: Duration = Duration::from_secs(1);
const MEMBERS_EVERY: Duration = Duration::from_secs(5);
const MEMBERS_SOONER: Duration = Duration::from_millis(300);
const TTL_MS: u64 = 5000;

impl Engine {
    /// Replies first, and only then what the monitor says: an answer that came before the
    /// connection ended is an answer.
    pub(super) fn hear(&mut self) {
        for node in self.nodes.ids() {
            while let Some(frame) = self.nodes.get(node).and_then(|it| it.receive()) {
                for mut reply in wire::replies(&frame) {
                    self.check_credentials(&mut reply);
                    self.answered(node, reply);
                }
            }
            if self.nodes.watch(node, self.now) {
                self.present(node);
                self.ask_members(node);
            }
            if self.nodes.get(node).is_some_and(|it| mem::take(&mut it.handshake_failed)) {
                self.reload_credentials();
            }
        }
    }

    fn answered(&mut self, node: u64, reply: Reply) {
        let Some(connection) = self.nodes.get(node) else {
            return;
        };
        let id = reply.id;
        if connection.present.is_some_and(|(present, _)| present == id) {
            let refusal = reply.alone().and_then(Result::err);
            connection.refusal = refusal.filter(|it| it.retry == Retry::Never);
            return;
        }
        if connection.members == Some(id) {
            if let Some(Ok(result)) = reply.alone() {
                self.told_members(node, &result);
            }
            return;
        }
        let Some(&number) = self.attempts.get(&id) else {
            return;
        };
        let message = self.messages.get_mut(&number).expect("it has an attempt");
        let refusal = message.hear(reply, node);
        if message.is_settled() {
            self.forget(number);
        } else if let Some(failure) = refusal {
            self.refused(number, id, node, failure);
        }
    }

    fn refused(&mut self, number: u64, id: u64, node: u64, failure: Failure) {
        self.attempts.remove(&id);
        let failure = self.of_certificates(node, id, failure);
        self.nodes.hint(&failure);
        let message = self.messages.get_mut(&number).expect("it has an attempt");
        if failure.retry == Retry::Other || (message.is_poll() && failure.code == "no_leader") {
            self.nodes.avoid(node, self.now);
        }
        if failure.code == "session_lost" {
            self.session.take_if(|it| message.place.is_some_and(|(session, _)| session == it.id));
        }
        if message.refuse(id, failure, self.now) {
            self.end(number, None);
        }
    }

    /// Sends an operation that is not repeated. Returns the message's id.
    pub(super) fn tell(&mut self, node: u64, operation: Vec<Value>) -> Option<u64> {
        let id = self.new_id();
        let frame = wire::frame(id, [0; 3], TTL_MS, 1, &wire::pack(operation));
        self.nodes.get(node)?.send(&frame).then_some(id)
    }

    pub(super) fn present(&mut self, node: u64) {
        let Some(credentials) = &self.nodes.credentials else {
            return;
        };
        let present = vec!["present".into(), credentials.certificate.as_slice().into()];
        let id = self.tell(node, present);
        if let Some(connection) = self.nodes.get(node) {
            connection.present = id.map(|it| (it, self.now));
        }
    }

    /// A guest presents again, unless it did since. Where the node has seen the certificate and
    /// will not have it, that is the reason to tell, and a second passes before it is asked again.
    fn of_certificates(&mut self, node: u64, id: u64, failure: Failure) -> Failure {
        let is_needed = failure.code == "certificate_needed" && id > self.reloaded_after;
        let connection = self.nodes.get(node).filter(|_| is_needed);
        let Some(connection) = connection else {
            return failure;
        };
        let refusal = connection.refusal.clone();
        let is_due = connection.present.is_none_or(|(present, at)| {
            present < id && (refusal.is_none() || self.now > at + PRESENT_AGAIN)
        });
        if is_due {
            self.present(node);
        }
        refusal.unwrap_or(failure)
    }

    fn ask_members(&mut self, node: u64) {
        let members = self.tell(node, vec!["members".into()]);
        if let Some(connection) = self.nodes.get(node) {
            connection.members = members;
        }
    }

    /// Asks one of them now and then who they all are, while there is work.
    pub(super) fn follow_members(&mut self) {
        if !self.nodes.leader_is_ready() {
            self.next_members = self.next_members.min(self.now + MEMBERS_SOONER);
        }
        if self.now >= self.next_members && !self.messages.is_empty() {
            self.next_members = self.now + MEMBERS_EVERY;
            if let Some(node) = self.nodes.choose(false, None, self.now) {
                self.ask_members(node);
            }
        }
    }

    fn told_members(&mut self, node: u64, result: &Value) {
        self.nodes.learn(node, result);
        let most = result["limits"]["request_bytes_max"].as_u64().unwrap_or(0);
        self.bytes_max = Some(BYTES_SAFE.max(most as usize));
    }
}
