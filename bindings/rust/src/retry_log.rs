//! Tells the log why a loop that retries without end makes no progress.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::error::Error;

/// Failures that a leader election causes are over by this time.
const PERSISTENT_AFTER: Duration = Duration::from_secs(2);
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// Logs each cause once it has persisted and then once a minute, and finally the recovery.
#[derive(Debug)]
pub(crate) struct RetryLog {
    action: String,
    failing_since: Option<Instant>,
    /// By error code.
    next_warning: BTreeMap<String, Instant>,
}

impl RetryLog {
    /// `action` completes the sentence "cannot ...". It must not contain a stored value.
    pub fn new(action: impl Into<String>) -> Self {
        RetryLog { action: action.into(), failing_since: None, next_warning: BTreeMap::new() }
    }

    pub fn is_failing(&self) -> bool {
        self.failing_since.is_some()
    }

    pub fn record_failure(&mut self, error: &Error) {
        if self.is_warning_due(error.code(), Instant::now()) {
            log::warn!("cannot {}, retrying: {error}", self.action);
        }
    }

    /// Like `record_failure`, but the time of the attempt counts as part of the outage.
    pub fn record_failure_since(&mut self, started_at: Instant, error: &Error) {
        self.failing_since.get_or_insert(started_at);
        self.record_failure(error);
    }

    /// The recovery is a warning too, so that whoever sees the failure sees its end.
    pub fn record_success(&mut self) {
        self.failing_since = None;
        if !std::mem::take(&mut self.next_warning).is_empty() {
            log::warn!("able to {} again", self.action);
        }
    }

    fn is_warning_due(&mut self, code: &str, now: Instant) -> bool {
        let first_warning = *self.failing_since.get_or_insert(now) + PERSISTENT_AFTER;
        let is_due = now >= *self.next_warning.get(code).unwrap_or(&first_warning);
        if is_due {
            self.next_warning.insert(code.into(), now + REMINDER_INTERVAL);
        }
        is_due
    }
}

#[test]
fn a_cause_is_logged_once_it_persists_and_then_once_a_minute() {
    let (mut log, start) = (RetryLog::new("work"), Instant::now());
    let mut warnings = Vec::new();
    for outage in [vec![0, 1], vec![10, 11, 12, 71, 72], vec![200]] {
        let is_due = |it: &u64| log.is_warning_due("busy", start + Duration::from_secs(*it));
        warnings.extend(outage.into_iter().filter(is_due));
        log.record_success();
    }
    assert_eq!(warnings, [12, 72]);
}
