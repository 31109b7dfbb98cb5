//! Increments counters with compare-and-swap during node failures, and checks that no acknowledged
//! increment is lost or duplicated.
//!
//! Each of the `--counters` keys has its own thread. After a write with an unknown outcome, the
//! thread reads the key. If the write is not visible, it stays in doubt: it can still be applied
//! until the key's revision changes. Prints `exact` and exits with code 0 if all counters match.

mod arguments;

use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use arguments::number;
use dkv::{Client, Error};

/// The cluster may be without a leader for longer than a call's deadline.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Stats {
    acknowledged: u64,
    unknown: u64,
    applied_late: u64,
    rejected: u64,
}

impl Stats {
    fn add(&mut self, other: &Stats) {
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        self.applied_late += other.applied_late;
        self.rejected += other.rejected;
    }
}

fn main() -> Result<ExitCode, Error> {
    let kv = arguments::client()?;
    let stop_at = Instant::now() + Duration::from_secs(number("seconds", 20));
    let keys: Vec<_> = (0..number("counters", 4)).map(|it| format!("counter/{it}")).collect();
    let mut counters: Vec<_> = keys.iter().map(|key| Counter::new(&kv, key)).collect();
    let outcomes: Vec<_> = thread::scope(|scope| {
        let start = |it| scope.spawn(move || Counter::run(it, stop_at));
        let threads: Vec<_> = counters.iter_mut().map(start).collect();
        threads.into_iter().map(|it| it.join().expect("counter thread should not panic")).collect()
    });
    let mut sum = Stats::default();
    counters.iter().for_each(|it| sum.add(&it.stats));
    outcomes.iter().filter_map(|it| it.as_ref().err()).for_each(|message| eprintln!("{message}"));
    let exact = outcomes.iter().all(Result::is_ok);
    let Stats { acknowledged, unknown, applied_late, rejected } = sum;
    println!(
        "{}: {acknowledged} acknowledged, {unknown} unknown ({applied_late} of them applied late), \
         {rejected} rejected",
        if exact { "exact" } else { "NOT EXACT" },
    );
    Ok(if exact { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// One counter key and its expected state.
struct Counter<'a> {
    kv: &'a Client,
    key: &'a str,
    count: u64,
    revision: u64,
    /// Whether a write that expects the current revision may still be applied.
    in_doubt: bool,
    stats: Stats,
}

impl<'a> Counter<'a> {
    fn new(kv: &'a Client, key: &'a str) -> Self {
        let stats = Stats::default();
        Counter { kv, key, count: 0, revision: 0, in_doubt: false, stats }
    }

    fn run(&mut self, stop_at: Instant) -> Result<(), String> {
        let (count, revision) = self.read()?;
        self.set_state(count, revision);
        while Instant::now() < stop_at {
            self.increment()?;
        }
        self.verify()
    }

    fn increment(&mut self) -> Result<(), String> {
        let next = (self.count + 1).to_string();
        match self.kv.put(self.key, &next).expected(self.revision).wait() {
            Ok(written) => {
                self.stats.acknowledged += 1;
                self.set_state(self.count + 1, written.mod_revision);
            }
            Err(error) if error.conflict().is_some() => {
                self.verify()?;
                if error.conflict() != Some(self.revision) {
                    return Err(format!("{}: {error}", self.describe()));
                }
                self.stats.applied_late += 1;
            }
            Err(Error::Rejected(_)) => self.stats.rejected += 1,
            Err(Error::Unknown(_)) => {
                self.stats.unknown += 1;
                self.in_doubt = true;
                self.verify()?;
            }
        }
        Ok(())
    }

    /// Reads the key and checks it against the expected state. There is no other writer, and all
    /// writes in doubt expect the same revision, so the counter can be at most one ahead.
    fn verify(&mut self) -> Result<(), String> {
        match self.read()? {
            found if found == (self.count, self.revision) => {}
            (count, revision) if self.in_doubt && count == self.count + 1 => {
                self.set_state(count, revision);
            }
            (count, revision) => {
                return Err(format!(
                    "{}, but found {count} at revision {revision}",
                    self.describe()
                ));
            }
        }
        Ok(())
    }

    /// Records a new state. Once the revision has changed, no write in doubt can be applied.
    fn set_state(&mut self, count: u64, revision: u64) {
        self.count = count;
        self.revision = revision;
        self.in_doubt = false;
    }

    /// Describes the expected state, for error messages.
    fn describe(&self) -> String {
        let Counter { key, count, revision, stats, .. } = self;
        let doubt = if self.in_doubt { " or one more increment" } else { "" };
        format!(
            "{key}: expected {count} at revision {revision}{doubt} (writes: {} acknowledged, \
             {} unknown, {} rejected)",
            stats.acknowledged, stats.unknown, stats.rejected
        )
    }

    fn read(&self) -> Result<(u64, u64), String> {
        let deadline = Instant::now() + READ_TIMEOUT;
        loop {
            match self.kv.get(self.key).wait() {
                Ok(None) => return Ok((0, 0)),
                Ok(Some(item)) => {
                    let text = String::from_utf8_lossy(&item.value);
                    let parse_error = |_| format!("{}: value {text:?} is not an integer", self.key);
                    return Ok((text.parse().map_err(parse_error)?, item.mod_revision));
                }
                Err(error) if Instant::now() >= deadline => {
                    return Err(format!("cannot read key {}: {error}", self.key));
                }
                Err(_) => {}
            }
        }
    }
}
