//! Watches: the changes of a key or a prefix, each once and in order.
//!
//! A watch long-polls any node with its cursor, so it survives disconnects and failovers. It polls
//! only while the application waits for an event, so a slow consumer does not increase memory use.

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rmpv::Value;

use crate::call::Item;
use crate::client::Client;
use crate::error::Result;
use crate::list::Keys;
use crate::pending::{Pending, Response};
use crate::retry_log::RetryLog;
use crate::txn::{Op, OpResult, Txn};
use crate::waiting::{Latch, Listener, block, block_for};
use crate::wire::{bytes, elements};

/// How long a node may hold a poll. It is randomized so that watches do not poll in lockstep.
const WAIT_MS: std::ops::Range<u64> = 12_000..20_000;
/// Used to fetch the rest of a revision, and to obtain the first cursor quickly. Unlike a plain
/// revision, a cursor lets the watch detect that the cluster was recreated. Also used after a
/// failure, so that the log is up to date.
const WAIT_MS_SHORT: u64 = 10;

type Items = Vec<(Vec<u8>, Item)>;

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The key that has changed.
    pub key: Vec<u8>,
    /// The revision of the change. The changes of one transaction share it.
    pub mod_revision: u64,
    /// The key after a put; `None` after a deletion.
    pub item: Option<Item>,
    /// The item before the change, if it existed and [`WatchBuilder::prev_kv`] is set.
    pub prev_kv: Option<Item>,
    /// Marks the last event of a revision or of the initial keys. A local cache is consistent here.
    pub is_last: bool,
}

impl Event {
    fn decode(value: Value) -> Option<Self> {
        let mod_revision = value[2].as_u64()?;
        let is_put = !value[1].is_nil();
        let mut fields = elements(value)?;
        let key = bytes(fields.next()?)?;
        let item = Item::decode(fields.by_ref().take(7))?;
        let prev_kv = fields.nth(1).and_then(elements).and_then(|it| Item::decode(it.skip(1)));
        Some(Event { key, mod_revision, item: is_put.then_some(item), prev_kv, is_last: false })
    }
}

/// The decoded response to one poll.
struct PollResponse {
    events: Vec<Event>,
    cursor: Vec<u8>,
    /// All changes up to this revision have been received.
    complete_revision: u64,
}

impl PollResponse {
    fn decode(response: Response) -> Option<Self> {
        let mut fields = elements(response.result)?;
        let events = elements(fields.next()?)?.map(Event::decode).collect::<Option<_>>()?;
        Some(PollResponse {
            events,
            cursor: bytes(fields.next()?)?,
            complete_revision: fields.next()?.as_u64()?,
        })
    }
}

#[derive(Clone, Copy, Debug)]
enum StartPosition {
    Now,
    After(u64),
    Initial,
}

/// Configures a watch. By default, the watch starts with the next change.
#[derive(Debug)]
#[must_use = "a watch does nothing until you call `start`"]
pub struct WatchBuilder {
    client: Client,
    keys: Keys,
    start_position: StartPosition,
    prev_kv: bool,
}

impl WatchBuilder {
    pub(crate) fn new(client: &Client, keys: Keys) -> Self {
        WatchBuilder {
            client: client.clone(),
            keys,
            start_position: StartPosition::Now,
            prev_kv: false,
        }
    }

    /// Begins with the first change after this revision, past or future.
    pub fn after(self, revision: u64) -> Self {
        WatchBuilder { start_position: StartPosition::After(revision), ..self }
    }

    /// Begins with a put for each key that exists, in the order of the keys. They are held in
    /// memory.
    pub fn initial(self) -> Self {
        WatchBuilder { start_position: StartPosition::Initial, ..self }
    }

    /// Includes the [replaced item](Event::prev_kv) in each event.
    pub fn prev_kv(self) -> Self {
        WatchBuilder { prev_kv: true, ..self }
    }

    /// Starts the watch. It sees every write that is sent after this method returns.
    ///
    /// # Errors
    ///
    /// `compacted` if the start revision has been compacted, `denied` without read permission, and
    /// `timeout` if no node responds within the client's timeout.
    pub fn start(self) -> Result<Watch> {
        let watch = match self.start_position {
            StartPosition::Now => self.start_lazily(None, Latch::default()),
            StartPosition::After(revision) => self.start_lazily(Some(revision), Latch::default()),
            StartPosition::Initial => {
                let (items, revision) = self.read_current()?;
                let mut watch = self.start_lazily(Some(revision), Latch::default());
                watch.add_initial(items);
                watch
            }
        };
        watch.with_cursor()
    }

    /// Creates a watch that sends no request until it is first polled. Setting `stop` stops it.
    /// If that first poll fails, so does the watch.
    pub(crate) fn start_lazily(self, after: Option<u64>, stop: Latch) -> Watch {
        Watch {
            config: self,
            after,
            cursor: None,
            complete_revision: after.unwrap_or(0),
            events: VecDeque::new(),
            initial: 0,
            partial: Vec::new(),
            poll: None,
            stop: stop.listen(),
            has_failed: false,
            retry_log: RetryLog::new("continue a watch"),
        }
    }

    /// Reads the watched keys, and returns them with the read revision.
    fn read_current(&self) -> Result<(Items, u64)> {
        let Keys { start, end, .. } = &self.keys;
        if start.is_empty() || end.strip_suffix(&[0]) != Some(start) {
            let listing = self.client.list(&self.keys.clone().full())?;
            return Ok((listing.items, listing.store_revision));
        }
        // Use `get` for a single key: for a key of maximum length, `list` would reject the range
        // end.
        let mut outcome = self.client.txn(Txn::new().then(Op::get(start))).wait()?;
        Ok(match outcome.results.pop() {
            Some(OpResult::Get(Some(item))) => {
                (vec![(start.clone(), item)], outcome.store_revision)
            }
            _ => (Vec::new(), outcome.store_revision),
        })
    }
}

/// A blocking iterator that yields each change in a key range exactly once and in order.
///
/// ```no_run
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let kv = dkv::Client::from_bundle("app.dkvkey")?;
/// for event in kv.watch_prefix("config/").initial().start()? {
///     match event?.item {
///         Some(item) => println!("set to {}", item.text()?),
///         None => println!("deleted"),
///     }
/// }
/// # Ok(())
/// # }
/// ```
///
/// The watch retries during outages and resumes on any node. It finishes when it is
/// [stopped](Stopper) or has yielded an error: `denied`, or `compacted` if undelivered changes were
/// compacted (restart with [`initial`](WatchBuilder::initial)). Dropping it cancels its poll.
pub struct Watch {
    config: WatchBuilder,
    /// The revision to start after. Used only until there is a cursor.
    after: Option<u64>,
    cursor: Option<Vec<u8>>,
    complete_revision: u64,
    events: VecDeque<Event>,
    /// The number of initial keys still in `events`.
    initial: usize,
    /// The events of a revision that is only partly received.
    partial: Vec<Event>,
    poll: Option<Pending<PollResponse>>,
    stop: Listener,
    has_failed: bool,
    retry_log: RetryLog,
}

impl Watch {
    /// Like `next`, but `Ok(None)` if no event comes in time or the watch has ended. Nothing is
    /// missed between two calls.
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Event>> {
        block_for(timeout, |context| self.poll_next(context)).flatten().transpose()
    }

    /// Like `next`, to be awaited in any runtime. Nothing is missed if the future is dropped.
    pub async fn recv(&mut self) -> Option<Result<Event>> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Like `next`, for a `Stream`: `stream::poll_fn(move |cx| watch.poll_next(cx))`.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Event>>> {
        loop {
            if self.has_failed || self.stop.poll(context).is_ready() {
                self.cancel_poll();
                return Poll::Ready(None);
            }
            if let Some(event) = self.events.pop_front() {
                self.initial = self.initial.saturating_sub(1);
                return Poll::Ready(Some(Ok(event)));
            }
            let may_wait =
                self.cursor.is_some() && self.partial.is_empty() && !self.retry_log.is_failing();
            let poll = self.poll.take().unwrap_or_else(|| match may_wait {
                true => self.send_poll(fastrand::u64(WAIT_MS)),
                false => self.send_poll(WAIT_MS_SHORT),
            });
            let response = ready!(Pin::new(self.poll.insert(poll)).poll(context));
            self.poll = None;
            match response {
                Ok(response) => {
                    self.retry_log.record_success();
                    self.add(response);
                }
                // The call has already backed off between its attempts, so poll again immediately.
                // Without a cursor, a node could not tell whether the outage ended in a rollback.
                Err(error) if error.is_transient() && self.cursor.is_some() => {
                    self.retry_log.record_failure(&error)
                }
                Err(error) => {
                    self.has_failed = true;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }

    /// Returns the revision up to which all changes were delivered, for resuming with
    /// [`after`](WatchBuilder::after). Returns `None` while initial keys remain.
    pub fn store_revision(&self) -> Option<u64> {
        (self.initial == 0)
            .then(|| self.events.front().map_or(self.complete_revision, |it| it.mod_revision - 1))
    }

    /// Returns a handle that stops this watch from another thread.
    pub fn stopper(&self) -> Stopper {
        Stopper(self.stop.latch.clone())
    }

    /// Whether it has been stopped, or has returned an error.
    pub fn has_ended(&self) -> bool {
        self.has_failed || self.stop.latch.is_set()
    }

    /// Blocks until the first poll has returned a cursor.
    pub(crate) fn with_cursor(mut self) -> Result<Self> {
        let first = self.send_poll(0).wait()?;
        self.add(first);
        Ok(self)
    }

    fn send_poll(&self, wait_ms: u64) -> Pending<PollResponse> {
        let first = self.after.filter(|_| self.cursor.is_none()).map(|it| it.saturating_add(1));
        let poll = (self.config.client.typed("watch", PollResponse::decode))
            .with(self.config.keys.start.as_slice())
            .with(self.config.keys.end.as_slice())
            .with(first.map_or(Value::Nil, Value::from))
            .with(self.cursor.clone().map_or(Value::Nil, Value::Binary))
            .with(wait_ms)
            .with(Value::Nil) // limit
            .with(Value::Nil) // only
            .with(self.config.prev_kv);
        poll.send()
    }

    fn add_initial(&mut self, items: Items) {
        self.initial = items.len();
        self.events.extend(items.into_iter().zip(1..).map(|((key, item), position)| Event {
            key,
            mod_revision: item.mod_revision,
            item: Some(item),
            prev_kv: None,
            is_last: position == self.initial,
        }));
    }

    /// Queues the events of complete revisions, and buffers the others.
    fn add(&mut self, mut response: PollResponse) {
        self.partial.append(&mut response.events);
        let count =
            self.partial.partition_point(|it| it.mod_revision <= response.complete_revision);
        let mut complete = self.partial.drain(..count).peekable();
        while let Some(event) = complete.next() {
            let is_last =
                complete.peek().is_none_or(|next| next.mod_revision != event.mod_revision);
            self.events.push_back(Event { is_last, ..event });
        }
        self.cursor = Some(response.cursor);
        self.complete_revision = response.complete_revision;
    }

    fn cancel_poll(&mut self) {
        if let Some(poll) = self.poll.take() {
            self.config.client.cancel(poll);
        }
    }
}

impl Iterator for Watch {
    type Item = Result<Event>;

    fn next(&mut self) -> Option<Self::Item> {
        block(|context| self.poll_next(context))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.cancel_poll();
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch")
            .field("store_revision", &self.store_revision())
            .finish_non_exhaustive()
    }
}

/// Stops a [`Watch`] or [`Holders`](crate::Holders) from any thread.
#[derive(Clone, Debug)]
pub struct Stopper(pub(crate) Latch);

impl Stopper {
    /// Makes the iterator return `None` from now on, and wakes any thread blocked in it.
    pub fn stop(&self) {
        self.0.set();
    }
}
