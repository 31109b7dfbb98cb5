//! A one-shot channel that carries a call's result from the engine thread to the caller.
//!
//! Dropping an unsettled promise fails the call, so a caller never blocks forever.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use rmpv::Value;

use crate::error::{Applied, Error, Failure, Result, Retry};
use crate::waiting::{block, lock};

/// Decodes a response into a call's result. Returns `None` if the response is malformed.
pub(crate) type Convert<T> = Box<dyn Fn(Response) -> Option<T> + Send + Sync>;

/// The undecoded response to one operation.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Response {
    /// The result, in the format that `docs/protocol.md` gives for the operation.
    pub result: Value,
    /// The store's revision at the time of the response, which may include later writes. For a
    /// list, the revision of the page.
    pub store_revision: u64,
    /// The connection that it came from.
    pub(crate) node: u64,
}

#[derive(Default)]
struct Slot {
    outcome: Option<Result<Response>>,
    waker: Option<Waker>,
    is_cancelled: bool,
}

/// The future result of a call. Block with [`wait`](Pending::wait), or `.await` it in any runtime.
/// Dropping it does not cancel the call.
#[must_use = "errors go unnoticed unless you wait for the result"]
pub struct Pending<T> {
    slot: Arc<Mutex<Slot>>,
    convert: Convert<T>,
}

impl<T> Pending<T> {
    /// Blocks until the result arrives, at most 250 ms past the call's deadline.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] if the request was not applied, and [`Error::Unknown`] if it may have
    /// been.
    pub fn wait(mut self) -> Result<T> {
        block(|context| Pin::new(&mut self).poll(context))
    }

    /// Marks the call as cancelled, so that the engine stops retrying it.
    pub(crate) fn cancel(self) {
        lock(&self.slot).is_cancelled = true;
    }

    /// Takes the result if it is ready.
    pub(crate) fn take(&self) -> Option<Result<T>> {
        let outcome = lock(&self.slot).outcome.take()?;
        Some(outcome.and_then(|response| {
            (self.convert)(response).ok_or_else(|| {
                let message = "cannot decode the node's response: unexpected result format";
                let failure = Failure::new("bad_reply", Retry::Never, message);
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

/// The sending half of a [`Pending`].
pub(crate) struct Promise(Arc<Mutex<Slot>>);

pub(crate) fn pair<T>(convert: Convert<T>) -> (Promise, Pending<T>) {
    let slot = Arc::new(Mutex::default());
    (Promise(slot.clone()), Pending { slot, convert })
}

impl Promise {
    pub fn is_cancelled(&self) -> bool {
        lock(&self.0).is_cancelled
    }

    pub fn settle(self, outcome: Result<Response>) {
        lock(&self.0).outcome = Some(outcome); // Dropping `self` wakes the waiter.
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        let mut slot = lock(&self.0);
        slot.outcome.get_or_insert_with(|| {
            let failure = Failure::new(
                "connection_lost",
                Retry::Never,
                "the client stopped before the request completed; create a new client",
            );
            Err(Error::Unknown(Failure { applied: Applied::Unknown, ..failure }))
        });
        let waker = slot.waker.take();
        drop(slot);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
