//! Watches: the changes of a key or a prefix, each once and in order.
//!
//! A watch polls any node with its cursor, so it outlasts connections, nodes and leaders. It asks
//! only while the program waits for an event, so a slow program fills no memory.

use std::collections::VecDeque;
use std::future::{poll_fn, Future};
use std::pin::Pin;
use std::task::{ready, Context, Poll};
use std::time::Duration;

use rmpv::Value;

use crate::call::Item;
use crate::client::Client;
use crate::error::Result;
use crate::list::Keys;
use crate::pending::{Answer, Pending};
use crate::txn::{Op, OpResult, Txn};
use crate::waiting::{block, block_for, Latch, Listener};
use crate::wire::{bytes, elements};

/// How long a node may hold a poll. It varies, so that watches do not all ask again together.
const WAIT_MS: std::ops::Range<u64> = 12_000..20_000;
/// For the rest of a revision, which the node has already. Also for the first cursor: only with
/// that a watch notices a cluster that was made anew.
const WAIT_MS_SHORT: u64 = 10;

type Items = Vec<(Vec<u8>, Item)>;

/// A change of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The key that has changed.
    pub key: Vec<u8>,
    /// The revision of the change. The changes of one transaction share it.
    pub revision: u64,
    /// The key after a put; `None` after a deletion.
    pub item: Option<Item>,
    /// The key before the change, if it existed and [`WatchBuilder::previous`] asked for it.
    pub previous: Option<Item>,
    /// Whether it is the last event of its revision, or the last of the initial keys. A copy of the
    /// watched keys is then in a state that the store has had.
    pub is_last: bool,
}

impl Event {
    fn of(said: Value) -> Option<Self> {
        let (revision, is_put) = (said[2].as_u64()?, !said[1].is_nil());
        let mut fields = elements(said)?;
        let key = bytes(fields.next()?)?;
        let item = Item::of(fields.by_ref().take(7))?;
        let previous = fields.nth(1).and_then(elements).and_then(|it| Item::of(it.skip(1)));
        Some(Event { key, revision, item: is_put.then_some(item), previous, is_last: false })
    }
}

/// A node's answer to a poll.
struct Polled {
    events: Vec<Event>,
    cursor: Vec<u8>,
    /// All changes up to this revision have been told.
    through: u64,
}

impl Polled {
    fn of(answer: Answer) -> Option<Self> {
        let mut fields = elements(answer.result)?;
        let events = elements(fields.next()?)?.map(Event::of).collect::<Option<_>>()?;
        Some(Polled { events, cursor: bytes(fields.next()?)?, through: fields.next()?.as_u64()? })
    }
}

#[derive(Clone, Copy, Debug)]
enum Beginning {
    Now,
    After(u64),
    Initial,
}

/// A watch that has not begun. Unless it is told otherwise, it begins with the next change.
#[derive(Debug)]
#[must_use = "nothing is watched before `start`"]
pub struct WatchBuilder {
    client: Client,
    keys: Keys,
    beginning: Beginning,
    previous: bool,
}

impl WatchBuilder {
    pub(crate) fn new(client: &Client, keys: Keys) -> Self {
        WatchBuilder { client: client.clone(), keys, beginning: Beginning::Now, previous: false }
    }

    /// Begins with the first change after this revision, past or future.
    pub fn after(self, revision: u64) -> Self {
        WatchBuilder { beginning: Beginning::After(revision), ..self }
    }

    /// Begins with a put for each key that exists, in the order of the keys. They are held in
    /// memory.
    pub fn initial(self) -> Self {
        WatchBuilder { beginning: Beginning::Initial, ..self }
    }

    /// Tells with each change what the key was [before](Event::previous).
    pub fn previous(self) -> Self {
        WatchBuilder { previous: true, ..self }
    }

    /// Begins. The watch tells every write that is sent after this has returned.
    ///
    /// # Errors
    ///
    /// `compacted` if the history after the revision was deleted, `denied` without the right to
    /// read the keys, and `timeout` if no node answers within the client's timeout.
    pub fn start(self) -> Result<Watch> {
        let watch = match self.beginning {
            Beginning::Now => self.lazily(None, Latch::default()),
            Beginning::After(revision) => self.lazily(Some(revision), Latch::default()),
            Beginning::Initial => {
                let (items, revision) = self.present()?;
                let mut watch = self.lazily(Some(revision), Latch::default());
                watch.add_initial(items);
                watch
            }
        };
        watch.with_cursor()
    }

    /// A watch that asks nothing before its first event is wanted, and that `stop` ends.
    pub(crate) fn lazily(self, after: Option<u64>, stop: Latch) -> Watch {
        Watch {
            of: self,
            after,
            cursor: None,
            through: after.unwrap_or(0),
            events: VecDeque::new(),
            initial: 0,
            partial: Vec::new(),
            poll: None,
            stop: stop.listen(),
            has_failed: false,
        }
    }

    /// The watched keys, and the revision that they are of.
    fn present(&self) -> Result<(Items, u64)> {
        let Keys { start, end, .. } = &self.keys;
        if start.is_empty() || end.strip_suffix(&[0]) != Some(start) {
            let listing = self.client.list(&Keys { full: true, ..self.keys.clone() })?;
            return Ok((listing.items, listing.revision));
        }
        // A list would refuse the `end` after a key of the greatest length.
        let mut outcome = self.client.txn(Txn::new().then(Op::get(start))).wait()?;
        Ok(match outcome.results.pop() {
            Some(OpResult::Get(Some(item))) => (vec![(start.clone(), item)], outcome.revision),
            _ => (Vec::new(), outcome.revision),
        })
    }
}

/// The changes of a key or a prefix, each once and in order: an iterator that waits for the next.
///
/// ```no_run
/// # fn main() -> dkv::Result<()> {
/// # let kv = dkv::Client::from_bundle("app.dkvkey")?;
/// for event in kv.watch_prefix("config/").initial().start()? {
///     match event?.item {
///         Some(item) => println!("set to {}", item.text()),
///         None => println!("deleted"),
///     }
/// }
/// # Ok(())
/// # }
/// ```
///
/// It waits out every outage and resumes on any node. It ends when it is [stopped](Stopper), or
/// after one error: `compacted` if changes that it has not told were deleted (start again with
/// [`initial`](WatchBuilder::initial)), or `denied`. Dropping it frees its place at the node.
pub struct Watch {
    of: WatchBuilder,
    /// Where it begins, until a node has given a cursor.
    after: Option<u64>,
    cursor: Option<Vec<u8>>,
    through: u64,
    events: VecDeque<Event>,
    /// So many of `events` are initial keys.
    initial: usize,
    /// The events of a revision whose rest has not come yet.
    partial: Vec<Event>,
    poll: Option<Pending<Polled>>,
    stop: Listener,
    has_failed: bool,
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
                self.withdraw();
                return Poll::Ready(None);
            }
            if let Some(event) = self.events.pop_front() {
                self.initial = self.initial.saturating_sub(1);
                return Poll::Ready(Some(Ok(event)));
            }
            let may_wait = self.cursor.is_some() && self.partial.is_empty();
            let poll = self.poll.take().unwrap_or_else(|| match may_wait {
                true => self.ask(fastrand::u64(WAIT_MS)),
                false => self.ask(WAIT_MS_SHORT),
            });
            let answer = ready!(Pin::new(self.poll.insert(poll)).poll(context));
            self.poll = None;
            match answer {
                Ok(polled) => self.add(polled),
                Err(error) if error.is_transient() => {} // the call has paused between its attempts
                Err(error) => {
                    self.has_failed = true;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }

    /// The revision up to which it has returned all changes: another watch can go on
    /// [`after`](WatchBuilder::after) it. `None` while initial keys are left.
    pub fn revision(&self) -> Option<u64> {
        (self.initial == 0).then(|| self.events.front().map_or(self.through, |it| it.revision - 1))
    }

    /// A handle by which another thread ends this watch.
    pub fn stopper(&self) -> Stopper {
        Stopper(self.stop.latch.clone())
    }

    /// Whether it has been stopped, or has returned an error.
    pub fn has_ended(&self) -> bool {
        self.has_failed || self.stop.latch.is_set()
    }

    /// Waits for the answer to the first poll.
    pub(crate) fn with_cursor(mut self) -> Result<Self> {
        let first = self.ask(0).wait()?;
        self.add(first);
        Ok(self)
    }

    fn ask(&self, wait_ms: u64) -> Pending<Polled> {
        let first = self.after.filter(|_| self.cursor.is_none()).map(|it| it.saturating_add(1));
        let poll = (self.of.client.typed("watch", Polled::of))
            .with(self.of.keys.start.as_slice())
            .with(self.of.keys.end.as_slice())
            .with(first.map_or(Value::Nil, Value::from))
            .with(self.cursor.clone().map_or(Value::Nil, Value::Binary))
            .with(wait_ms)
            .with(Value::Nil) // limit
            .with(Value::Nil) // only
            .with(self.of.previous);
        poll.send()
    }

    fn add_initial(&mut self, items: Items) {
        self.initial = items.len();
        self.events.extend(items.into_iter().zip(1..).map(|((key, item), place)| Event {
            key,
            revision: item.key_revision,
            item: Some(item),
            previous: None,
            is_last: place == self.initial,
        }));
    }

    /// Passes on the events of whole revisions, and holds back the rest.
    fn add(&mut self, mut polled: Polled) {
        self.partial.append(&mut polled.events);
        let count = self.partial.partition_point(|it| it.revision <= polled.through);
        let mut whole = self.partial.drain(..count).peekable();
        while let Some(event) = whole.next() {
            let is_last = whole.peek().is_none_or(|next| next.revision != event.revision);
            self.events.push_back(Event { is_last, ..event });
        }
        (self.cursor, self.through) = (Some(polled.cursor), polled.through);
    }

    fn withdraw(&mut self) {
        if let Some(poll) = self.poll.take() {
            self.of.client.cancel(poll);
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
        self.withdraw();
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("revision", &self.revision()).finish_non_exhaustive()
    }
}

/// Ends a [`Watch`] or [`Holders`](crate::Holders) from any thread.
#[derive(Clone, Debug)]
pub struct Stopper(pub(crate) Latch);

impl Stopper {
    /// The iterator returns `None` from now on, also to a thread that waits in it.
    pub fn stop(&self) {
        self.0.set();
    }
}
