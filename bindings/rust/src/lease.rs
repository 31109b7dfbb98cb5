//! Leases that renew themselves until they are revoked or lost.
//!
//! The holder must give up before the cluster lets the lease expire. The cluster counts the TTL
//! from the moment at which the leader took a renewal. So the holder counts from the moment at
//! which it sent the last confirmed one, and trusts only 90 % of the TTL, because clocks run at
//! different speeds.

use std::future::{poll_fn, Future};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::pending::{Answer, Pending};
use crate::txn::{Compare, Op, OpResult, Outcome, Txn};
use crate::waiting::{block_for, lock, Latch};

const TRUSTED: f64 = 0.9;
const RENEWALS_PER_TTL: u32 = 3;
/// After a call that has failed.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);
/// Timers stand still while the machine sleeps, so a waiter looks at the clock this often.
const NAP_MAX: Duration = Duration::from_secs(1);
/// A lost lease expires soon anyway, and probably no node answers.
const REVOKE_LOST: Duration = Duration::from_millis(500);

/// A lease that a thread of its own renews. Its keys are deleted when it is dropped, or one TTL
/// after its program has died.
///
/// ```no_run
/// # use std::time::Duration;
/// # fn main() -> dkv::Result<()> {
/// # let kv = dkv::Client::from_bundle("app.dkvkey")?;
/// let lease = kv.lease(Duration::from_secs(10))?;
/// kv.put_with_lease("services/web/1", "10.0.0.7:80", lease.id()).wait()?;
/// while !lease.wait_lost(Duration::from_secs(1)) {
///     // serve
/// }
/// # Ok(())
/// # }
/// ```
///
/// It is lost when 90 % of its TTL have passed since the last confirmed renewal was sent, or when a
/// node says that it has ended. It stays lost: grant a new one.
///
/// Dropping it blocks like [`revoke`](Self::revoke).
#[derive(Debug)]
#[must_use = "dropping a lease revokes it"]
pub struct Lease {
    pub(crate) tenure: Arc<Tenure>,
    ttl: Duration,
    threads: Vec<JoinHandle<()>>,
    /// Whether the cluster may have it, so that its end has to revoke it.
    may_exist: bool,
}

impl Lease {
    /// Its id, for [`Client::put_with_lease`]. `dkvctl` shows it in hex.
    pub fn id(&self) -> u64 {
        self.tenure.id
    }

    /// The TTL that the cluster has granted: 2 s at least.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The time for which it certainly does not expire; zero if it is lost.
    pub fn left(&self) -> Duration {
        self.tenure.left()
    }

    /// Whether it is still held. This asks no node.
    pub fn is_held(&self) -> bool {
        !self.left().is_zero()
    }

    /// Fails with `lease_lost`, and says why, unless it is still held. This asks no node.
    pub fn check(&self) -> Result<()> {
        self.tenure.check()
    }

    /// Waits until it is lost, but no longer than `timeout`. Returns whether it is lost.
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        !self.is_held() || self.tenure.ended.wait(timeout) || !self.is_held()
    }

    /// Completes when it is lost, in any runtime.
    pub async fn lost(&self) {
        if self.is_held() {
            let ended = self.tenure.ended.listen();
            poll_fn(|context| ended.poll(context)).await;
        }
    }

    /// Ends it and deletes its keys. Waits for the cluster's answer: up to the client's timeout, or
    /// half a second if it is lost. After an error the lease expires by itself.
    pub fn revoke(mut self) -> Result<()> {
        self.end(Duration::MAX)
    }

    /// Grants a lease. `more` adds operations to that transaction. `key_of` names a key that is
    /// deleted at the end, even if a put has taken its lease.
    pub(crate) fn grant(
        client: &Client,
        ttl: Duration,
        key_of: impl FnOnce(u64) -> Option<Vec<u8>>,
        more: impl FnOnce(Txn, u64) -> Txn,
    ) -> Result<(Self, Outcome)> {
        let id = draw_id()?;
        let term = Mutex::new(Term { until: Duration::ZERO, why: NOT_RENEWED.into() });
        let (client, key, ended) = (client.clone(), key_of(id), Latch::default());
        let tenure = Arc::new(Tenure { client, id, key, term, ended });
        let mut lease = Lease { tenure, ttl, threads: Vec::new(), may_exist: true };
        let outcome = lease.begin(more(Txn::new().then(Op::grant(id, ttl)), id))?;
        Ok((lease, outcome))
    }

    fn begin(&mut self, grant: Txn) -> Result<Outcome> {
        let mut sent = now();
        let outcome = self.tenure.client.txn(grant).wait();
        self.may_exist = !matches!(outcome, Err(Error::Rejected(_)));
        let outcome = outcome?;
        if let Some(OpResult::Add(ttl_ms)) = outcome.results.first() {
            self.ttl = Duration::from_millis(ttl_ms.unsigned_abs());
        }
        // If the grant took long, renew first, so that the holder has time.
        while now() - sent > self.ttl / 2 {
            sent = now();
            if self.tenure.renew(self.tenure.client.timeout()).wait()? == 0 {
                self.tenure.lose(ENDED);
                self.check()?;
            }
        }
        let ttl = self.ttl;
        lock(&self.tenure.term).until = sent + ttl.mul_f64(TRUSTED);
        self.spawn("dkv-lease", move |tenure| tenure.keep(ttl, sent))?;
        Ok(outcome)
    }

    /// Starts a thread that must return once the lease has ended.
    pub(crate) fn spawn(
        &mut self,
        name: &str,
        work: impl FnOnce(&Tenure) + Send + 'static,
    ) -> Result<()> {
        let tenure = self.tenure.clone();
        let thread = thread::Builder::new().name(name.into()).spawn(move || work(&tenure));
        self.threads.push(thread.map_err(Error::cannot_start)?);
        Ok(())
    }

    /// Revokes it, and waits no longer than `patience`. The client goes on with that afterwards.
    pub(crate) fn end(&mut self, patience: Duration) -> Result<()> {
        if self.tenure.client.is_inherited() {
            std::mem::forget(std::mem::take(&mut self.threads)); // they are the parent's
            return Ok(());
        }
        let patience = if self.is_held() { patience } else { patience.min(REVOKE_LOST) };
        let began = Instant::now();
        self.tenure.lose("it was revoked");
        let calls = if std::mem::take(&mut self.may_exist) { self.tenure.revoke() } else { vec![] };
        let mut result = Ok(());
        for mut call in calls {
            let left = patience.saturating_sub(began.elapsed());
            match block_for(left, |context| Pin::new(&mut call).poll(context)) {
                Some(Err(error)) if error.code() != "no_such_lease" => result = Err(error),
                Some(_) => {}
                None => result = Err(Error::unanswered("The lease expires after its TTL.")),
            }
        }
        for thread in self.threads.drain(..) {
            let _ = thread.join(); // one that has panicked has ended, too
        }
        result
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let _ = self.end(Duration::MAX); // else it expires
    }
}

const NOT_RENEWED: &str = "it was not renewed in time";
const ENDED: &str = "it was revoked, or has expired";

/// What a lease shares with its threads.
#[derive(Debug)]
pub(crate) struct Tenure {
    pub client: Client,
    id: u64,
    key: Option<Vec<u8>>,
    term: Mutex<Term>,
    /// Set when it is lost or revoked.
    pub ended: Latch,
}

#[derive(Debug)]
struct Term {
    /// By the clock of [`now`].
    until: Duration,
    /// Why it is not held after that.
    why: String,
}

impl Tenure {
    fn left(&self) -> Duration {
        if self.client.is_inherited() {
            return Duration::ZERO;
        }
        lock(&self.term).until.saturating_sub(now())
    }

    pub fn check(&self) -> Result<()> {
        if !self.left().is_zero() {
            return Ok(());
        }
        let why = match self.client.is_inherited() {
            true => "it is the parent process's".into(),
            false => lock(&self.term).why.clone(),
        };
        Err(Error::lease_lost(format!("Lease {:x} is not held: {why}.", self.id)))
    }

    /// Ends the term now. The first reason stays.
    pub fn lose(&self, why: &str) {
        self.change(|term| *term = Term { until: Duration::ZERO, why: why.into() });
        self.ended.set();
    }

    /// Changes a term that is not over. So whoever has seen the lease lost never sees it held.
    fn change(&self, change: impl FnOnce(&mut Term)) {
        let mut term = lock(&self.term);
        if term.until > now() {
            change(&mut term);
        }
    }

    /// Sends the calls that end the lease in the cluster. They may be executed in any order, so a
    /// key that has the lease is left to the revoke: a lock is not free before its lease has ended.
    pub fn revoke(&self) -> Vec<Pending<Answer>> {
        let revoke = self.client.call("revoke").with(self.id);
        let delete = self.key.as_deref().map(|key| {
            let stray = Txn::new().when(Compare::lease(key).differs_from(self.id));
            self.client.call("txn").with(stray.then(Op::delete(key)).into_parts().0)
        });
        [Some(revoke), delete].into_iter().flatten().map(|it| it.clean_up().send()).collect()
    }

    fn renew(&self, timeout: Duration) -> Pending<u64> {
        self.client.typed("renew", |it| it.result.as_u64()).with(self.id).timeout(timeout).send()
    }

    /// Renews until the lease has ended. `confirmed`: when the grant was sent.
    fn keep(&self, ttl: Duration, mut confirmed: Duration) {
        while self.nap_until(next_renewal(confirmed, ttl)) {
            let sent = now();
            let mut renewal = self.renew(self.client.timeout().min(self.left()));
            match self.while_held(Duration::MAX, |it| Pin::new(&mut renewal).poll(it)) {
                None => self.client.cancel(renewal),
                Some(Ok(0)) => self.lose(ENDED),
                Some(Ok(_)) => {
                    confirmed = sent;
                    let until = sent + ttl.mul_f64(TRUSTED);
                    self.change(|term| *term = Term { until, why: NOT_RENEWED.into() });
                }
                Some(Err(error)) if error.code() == "denied" => {
                    self.lose(&format!("its renewal was refused ({error})"));
                }
                Some(Err(error)) => {
                    self.change(|term| term.why = format!("{NOT_RENEWED} ({error})"));
                    self.nap_until(now() + PAUSE);
                }
            }
        }
        self.ended.set();
    }

    /// Returns whether the lease is still held then.
    fn nap_until(&self, then: Duration) -> bool {
        self.while_held(then, |_| Poll::<()>::Pending);
        !self.left().is_zero()
    }

    /// Waits for `poll`. `None` if the lease ends first, or the clock reaches `then`.
    fn while_held<T>(
        &self,
        then: Duration,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Option<T> {
        let ended = self.ended.listen();
        loop {
            let nap = self.left().min(then.saturating_sub(now())).min(NAP_MAX);
            if nap.is_zero() {
                return None;
            }
            let woken = block_for(nap, |context| match ended.poll(context) {
                Poll::Ready(()) => Poll::Ready(None),
                Poll::Pending => poll(context).map(Some),
            });
            if let Some(result) = woken {
                return result;
            }
        }
    }
}

/// The next multiple of a third of the TTL, so that the leases of a client can share a message.
fn next_renewal(confirmed: Duration, ttl: Duration) -> Duration {
    let period = (ttl / RENEWALS_PER_TTL).as_millis().max(1);
    Duration::from_millis(((confirmed.as_millis() / period + 1) * period) as u64)
}

/// A monotonic clock that also runs while the machine sleeps, which `Instant` does not promise.
fn now() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;
    // SAFETY: zeros are a valid `timespec`, and the call writes to nothing else.
    let (failed, time) = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        (libc::clock_gettime(CLOCK, &mut time), time)
    };
    assert_eq!(failed, 0, "the system has a monotonic clock");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// From 1 to 2^62-1. It comes from the system, so that forked processes draw different ones.
fn draw_id() -> Result<u64> {
    let mut bytes = [0; 8];
    getrandom::getrandom(&mut bytes).map_err(Error::cannot_start)?;
    Ok((u64::from_ne_bytes(bytes) >> 2).max(1))
}
