//! The answer to a call that has been started.
//!
//! Owns the meeting of the client's thread, which settles, and whoever waits. A promise that is
//! dropped unsettled settles itself, so nobody waits for ever.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use rmpv::Value;

use crate::error::{Applied, Error, Failure, Result, Retry};
use crate::waiting::{block, lock};

/// Makes a call's result of an answer; `None` if that has another form.
pub(crate) type Convert<T> = Box<dyn Fn(Answer) -> Option<T> + Send + Sync>;

/// A node's answer to an operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    /// As the protocol's page describes it for the operation.
    pub result: Value,
    /// The store's revision when this was answered; of a list: that of the page.
    pub revision: u64,
    /// The connection that it came from.
    pub(crate) node: u64,
}

#[derive(Default)]
struct Slot {
    outcome: Option<Result<Answer>>,
    waker: Option<Waker>,
    is_cancelled: bool,
}

/// The answer to a call that has been started: [`wait`](Pending::wait) for it, or `.await` it, in
/// whatever runtime. Dropping it does not undo the call.
#[must_use = "a call's outcome is known only to who waits for it"]
pub struct Pending<T> {
    slot: Arc<Mutex<Slot>>,
    convert: Convert<T>,
}

impl<T> Pending<T> {
    /// Waits for the answer: a quarter of a second beyond the call's deadline at most.
    pub fn wait(mut self) -> Result<T> {
        block(|context| Pin::new(&mut self).poll(context))
    }

    /// Nobody wants the answer any more, so the client need not ask again.
    pub(crate) fn cancel(self) {
        lock(&self.slot).is_cancelled = true;
    }

    /// The outcome, if it is there.
    pub(crate) fn take(&self) -> Option<Result<T>> {
        let outcome = lock(&self.slot).outcome.take()?;
        Some(outcome.and_then(|answer| {
            (self.convert)(answer).ok_or_else(|| {
                let words = "It was answered, in a form that this client does not understand.";
                let failure = Failure::new("bad_reply", Retry::Never, words);
                Error::from(Failure { applied: Applied::Yes, ..failure })
            })
        }))
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        lock(&self.slot).waker = Some(context.waker().clone());
        self.take().map_or(Poll::Pending, Poll::Ready)
    }
}

/// The other end: who settles.
pub(crate) struct Promise(Arc<Mutex<Slot>>);

pub(crate) fn pair<T>(convert: Convert<T>) -> (Promise, Pending<T>) {
    let slot = Arc::new(Mutex::default());
    (Promise(slot.clone()), Pending { slot, convert })
}

impl Promise {
    pub fn is_cancelled(&self) -> bool {
        lock(&self.0).is_cancelled
    }

    pub fn settle(self, outcome: Result<Answer>) {
        lock(&self.0).outcome = Some(outcome); // and its end wakes who waits
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        let mut slot = lock(&self.0);
        slot.outcome.get_or_insert_with(|| {
            let failure =
                Failure::new("lost", Retry::Never, "The client has ended. Make a new one.");
            Err(Error::Unknown(Failure { applied: Applied::Unknown, ..failure }))
        });
        let waker = slot.waker.take();
        drop(slot);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
