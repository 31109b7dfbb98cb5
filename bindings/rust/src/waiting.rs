//! Blocking on poll functions, and a one-shot latch.
//!
//! Calls, watches and leases are implemented with wakers, so the same code serves async and
//! blocking callers, and one thread can wait for several events.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// Locks a mutex, ignoring poisoning: this crate never leaves guarded data in an inconsistent
/// state.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Parks this thread until `poll` is ready, or returns `None` after the timeout.
pub(crate) fn block_for<T>(
    timeout: Duration,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    let started_at = Instant::now();
    let waker = Waker::from(Arc::new(ThreadWaker(thread::current())));
    loop {
        if let Poll::Ready(it) = poll(&mut Context::from_waker(&waker)) {
            return Some(it);
        }
        thread::park_timeout(timeout.checked_sub(started_at.elapsed())?);
    }
}

/// Parks this thread until `poll` is ready.
pub(crate) fn block<T>(poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    block_for(Duration::MAX, poll).expect("an infinite timeout should never expire")
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// A one-shot flag that wakes all waiters when it is set. Clones share the flag.
#[derive(Clone, Debug, Default)]
pub(crate) struct Latch(Arc<Mutex<Flag>>);

#[derive(Debug, Default)]
struct Flag {
    is_set: bool,
    /// Keyed by listener ID.
    wakers: BTreeMap<u64, Waker>,
    listeners: u64,
}

impl Latch {
    pub fn set(&self) {
        let mut flag = lock(&self.0);
        flag.is_set = true;
        let wakers = std::mem::take(&mut flag.wakers);
        drop(flag);
        wakers.into_values().for_each(Waker::wake);
    }

    pub fn is_set(&self) -> bool {
        lock(&self.0).is_set
    }

    pub fn listen(&self) -> Listener {
        let mut flag = lock(&self.0);
        flag.listeners += 1;
        Listener { latch: self.clone(), id: flag.listeners }
    }

    /// Blocks until the latch is set. Returns false on timeout.
    pub fn wait(&self, timeout: Duration) -> bool {
        let listener = self.listen();
        block_for(timeout, |context| listener.poll(context)).is_some()
    }
}

/// A waiter's registration with a latch. Dropping it removes the waker.
pub(crate) struct Listener {
    pub latch: Latch,
    id: u64,
}

impl Listener {
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut flag = lock(&self.latch.0);
        if flag.is_set {
            return Poll::Ready(());
        }
        flag.wakers.insert(self.id, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let _waker = lock(&self.latch.0).wakers.remove(&self.id);
    }
}

#[cfg(test)]
#[test]
fn a_timed_out_waiter_leaks_no_waker() {
    let latch = Latch::default();
    assert!(!latch.wait(Duration::ZERO));
    assert!(lock(&latch.0).wakers.is_empty());
}
