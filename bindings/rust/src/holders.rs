//! Observing the holder of a lock.

use std::collections::BTreeMap;
use std::str::Utf8Error;

use crate::call::Item;
use crate::error::Result;
use crate::lease::RETRY_DELAY;
use crate::queue::Queue;
use crate::waiting::Latch;
use crate::watch::{Stopper, Watch};

/// The holder of a lock, or the leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The holder's [published value](crate::Lock::value).
    pub value: Vec<u8>,
    /// Its fencing token.
    pub token: u64,
}

impl Holder {
    pub(crate) fn from_item(item: &Item) -> Self {
        Holder { value: item.value.clone(), token: item.create_revision }
    }

    /// Returns the value as text.
    ///
    /// # Errors
    ///
    /// Fails if the value is not valid UTF-8.
    pub fn text(&self) -> std::result::Result<&str, Utf8Error> {
        str::from_utf8(&self.value)
    }
}

/// An iterator that yields a lock's current holder (`None` if it is free), and then each change of
/// holder or value.
///
/// After the first item it retries during outages. After a compaction it resumes with the current
/// holder. It finishes when it is [stopped](Self::stopper) or has yielded an error.
#[derive(Debug)]
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Holders {
    queue: Queue,
    contenders: BTreeMap<Vec<u8>, Item>,
    changes: Option<Watch>,
    last_yielded: Option<Option<Holder>>,
    stop: Latch,
}

impl Holders {
    pub(crate) fn new(queue: Queue) -> Self {
        let contenders = BTreeMap::new();
        let stop = Latch::default();
        Holders { queue, contenders, changes: None, last_yielded: None, stop }
    }

    /// Returns a handle that stops this iterator from another thread.
    pub fn stopper(&self) -> Stopper {
        Stopper(self.stop.clone())
    }

    /// Applies the next revision's changes to `contenders`. The first call reads the current queue.
    fn advance(&mut self) -> Result<()> {
        let Some(changes) = &mut self.changes else {
            let listing = self.queue.list()?;
            let watch = self.queue.client.watch_prefix(&self.queue.keys.start);
            let watch = watch.start_lazily(Some(listing.store_revision), self.stop.clone());
            self.changes = Some(watch.with_cursor()?);
            self.contenders = listing.items.into_iter().collect();
            return Ok(());
        };
        for event in changes {
            let event = event?;
            match event.item.filter(|it| self.queue.is_contender(&event.key, it)) {
                Some(item) => self.contenders.insert(event.key, item),
                None => self.contenders.remove(&event.key),
            };
            if event.is_last {
                break;
            }
        }
        Ok(())
    }
}

impl Iterator for Holders {
    type Item = Result<Option<Holder>>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut retry_log = self.queue.retry_log("observe");
        while !self.stop.is_set() {
            match self.advance() {
                Err(it)
                    if it.is_compacted() || (it.is_transient() && self.last_yielded.is_some()) =>
                {
                    retry_log.record_failure(&it);
                    self.changes = None;
                    self.stop.wait(RETRY_DELAY);
                }
                Err(error) => {
                    self.stop.set();
                    return Some(Err(error));
                }
                Ok(()) => {
                    retry_log.record_success();
                    let first = self.contenders.values().min_by_key(|it| it.create_revision);
                    let holder = first.map(Holder::from_item);
                    if self.last_yielded.as_ref() != Some(&holder) && !self.stop.is_set() {
                        return Some(Ok(self.last_yielded.insert(holder).clone()));
                    }
                }
            }
        }
        None
    }
}
