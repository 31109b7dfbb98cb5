//! Switches a running client to renewed or replaced credentials.

use super::Engine;
use crate::error::{Failure, Retry};
use crate::message::{Message, Repeat};
use crate::wire::Reply;

fn is_auth_error(failure: &Failure) -> bool {
    failure.code == "denied" || failure.code.starts_with("certificate_")
}

impl Engine {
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
        let key = credentials.public_key;
        if credentials.reload(self.now) {
            self.reloaded_after = self.last_id;
            self.key_before_reload.get_or_insert(key);
        }
    }

    /// Puts reloaded credentials to use. A socket cannot change its key, so a new key needs new
    /// connections. It also gets a new session, because it may be another user's, and a session
    /// belongs to the user who opened it.
    pub(super) fn switch_credentials(&mut self) {
        let Some(old_key) = self.key_before_reload.take() else {
            return;
        };
        let is_new_key = self.nodes.credentials.as_ref().is_some_and(|it| it.public_key != old_key);
        for node in self.nodes.ids() {
            let connection = self.nodes.get(node).expect("connection should exist");
            connection.certificate_error = None;
            if is_new_key {
                connection.replace(self.now);
            } else {
                self.authenticate(node);
            }
        }
        if is_new_key {
            self.session = None;
            self.messages.values_mut().for_each(Message::leave_session);
        }
    }
}
