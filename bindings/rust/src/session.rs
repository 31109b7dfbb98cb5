//! Allocates the sequence numbers with which the cluster deduplicates a session's writes.

use std::time::{Duration, Instant};

/// The maximum span of unacknowledged sequence numbers.
const WINDOW: u64 = 1024;

pub(crate) struct Session {
    pub id: u64,
    /// The idle time after which the cluster expires the session.
    ttl: Duration,
    pub last_used: Instant,
    next: u64,
}

impl Session {
    pub fn new(id: u64, ttl_ms: u64, now: Instant) -> Self {
        Session { id, ttl: Duration::from_millis(ttl_ms), last_used: now, next: 1 }
    }

    /// Returns whether the session has been idle for over half its TTL.
    pub fn is_near_expiry(&self, now: Instant) -> bool {
        now > self.last_used + self.ttl / 2
    }

    /// Allocates `count` sequence numbers and returns the first, or `None` if the window is full.
    pub fn allocate(&mut self, count: u64, lowest_unacked: Option<u64>) -> Option<u64> {
        let first = self.next;
        let next = self.next + count;
        let fits_window = next - lowest_unacked.unwrap_or(first) <= WINDOW;
        fits_window.then(|| {
            self.next = next;
            first
        })
    }
}

#[cfg(test)]
#[test]
fn allocation_fails_when_the_window_is_full() {
    let mut session = Session::new(7, 600_000, Instant::now());
    assert_eq!(session.allocate(1000, None), Some(1));
    assert_eq!(session.allocate(25, Some(1)), None);
    assert_eq!(session.allocate(24, Some(1)), Some(1001));
    assert_eq!(session.allocate(25, Some(2)), None);
    assert_eq!(session.allocate(25, Some(1001)), Some(1025));
}
