//! Switches a running client to renewed or replaced credentials.

use std::time::Duration;

use super::Engine;
use crate::connection::Authentication;
use crate::error::{Failure, Retry};
use crate::message::{Message, Repeat};
use crate::wire::Reply;

/// How often the credential files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

fn is_auth_error(failure: &Failure) -> bool {
    failure.code == "denied" || failure.code.starts_with("certificate_")
}

impl Engine {
    /// Files are reloaded without waiting for a rejection, so that an old CA can retire.
    pub(super) fn maintain_credentials(&mut self) {
        let is_blocked = !self.messages.is_empty() && self.nodes.authentication_error().is_some();
        if self.now >= self.reload_at || is_blocked {
            self.reload_credentials();
        }
        self.switch_credentials();
        for node in self.nodes.ids() {
            self.authenticate(node);
        }
    }

    /// Reloads the credentials after an authentication or permission error. If the request used
    /// older credentials, the error becomes retryable, unless the session has recorded it as a
    /// write's result.
    pub(super) fn check_credentials(&mut self, reply: &mut Reply) {
        let errors = reply.outcomes.values().filter_map(|it| it.as_ref().err());
        if !errors.chain(&reply.refusal).any(is_auth_error) {
            return;
        }
        self.reload_credentials();
        let Some(message_id) =
            self.attempts.get(&reply.id).filter(|_| reply.id <= self.reloaded_after)
        else {
            return;
        };
        let in_session = self.messages[message_id].repeat == Repeat::InSession;
        let errors = reply.outcomes.values_mut().filter_map(|it| it.as_mut().err());
        for failure in errors.filter(|_| !in_session).chain(&mut reply.refusal) {
            if is_auth_error(failure) {
                failure.retry = Retry::Same;
            }
        }
    }

    pub(super) fn reload_credentials(&mut self) {
        let Some(credentials) = &mut self.nodes.credentials else {
            return;
        };
        self.reload_at = self.now + RELOAD_INTERVAL;
        let key = credentials.public_key;
        if credentials.reload(self.now) {
            self.reloaded_after = self.last_id;
            self.key_before_reload.get_or_insert(key);
        }
    }

    /// Puts reloaded credentials to use. A socket cannot change its keys, so it is closed if either
    /// was replaced. A new client key also gets a new session, because it may be another user's,
    /// and a session belongs to its user.
    fn switch_credentials(&mut self) {
        let (Some(old_key), Some(new)) = (self.key_before_reload.take(), &self.nodes.credentials)
        else {
            return;
        };
        let is_new_key = new.public_key != old_key;
        let server_keys = new.server_keys.clone();
        for node in self.nodes.ids() {
            let connection = self.nodes.get(node).expect("connection should exist");
            connection.authentication = Authentication::default();
            if is_new_key || !server_keys.contains(&connection.server_key) {
                connection.reconnect();
            }
        }
        if is_new_key {
            self.session = None;
            self.messages.values_mut().for_each(Message::leave_session);
        }
    }
}
