//! Competes for a lock with clients in other languages, and logs its writes and watch events.
//!
//! Usage: `dkv-contender NAME LOCK PREFIX AFTER_REVISION TTL_S`. Exits when the key PREFIX + `end`
//! is written.

use std::error::Error;
use std::time::Duration;
use std::{env, process, thread};

use dkv::{Client, LockGuard, Op, Txn, Watch};

const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
const HOLD_TIME: Duration = Duration::from_millis(20);

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [name, lock, prefix, after, ttl] = &arguments[..] else {
        return Err("usage: dkv-contender NAME LOCK PREFIX AFTER_REVISION TTL_S".into());
    };
    let kv = Client::from_bundle(env::var("DKV_BUNDLE")?)?;
    let lock = kv.lock(lock).ttl(Duration::from_secs_f64(ttl.parse()?));
    let watch = kv.watch_prefix(prefix).after(after.parse()?).start()?;
    let end_key = prefix.clone() + "end";
    let watcher = thread::spawn(move || {
        if let Err(error) = print_events(watch, &end_key) {
            eprintln!("watch failed: {error}");
            process::exit(1);
        }
    });
    while !watcher.is_finished() {
        let result = lock.acquire_timeout(ACQUIRE_TIMEOUT).and_then(|guard| {
            guard.map_or(Ok(()), |guard| {
                run_critical_section(&kv, &guard, name, &format!("{prefix}turn"))
            })
        });
        match result {
            Err(dkv::Error::Unknown(_)) | Ok(()) => {}
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error.into()),
        }
    }
    watcher.join().map_err(|_| "the watch thread panicked".into())
}

fn print_events(watch: Watch, end_key: &str) -> dkv::Result<()> {
    for event in watch {
        let event = event?;
        let key = String::from_utf8_lossy(&event.key);
        if let Some(item) = &event.item {
            println!("event {} {key} {}", event.mod_revision, String::from_utf8_lossy(&item.value));
            if key == end_key {
                break;
            }
        }
    }
    Ok(())
}

fn run_critical_section(kv: &Client, guard: &LockGuard, name: &str, key: &str) -> dkv::Result<()> {
    let token = guard.token();
    let start_ns = monotonic_ns();
    let write = |step: &str| -> dkv::Result<()> {
        let value = format!("{step}:{name}:{token}");
        let outcome = kv.txn(Txn::new().when(guard.fence()).then(Op::put(key, &value))).wait()?;
        if outcome.succeeded {
            println!("wrote {} {value}", outcome.store_revision);
        }
        Ok(())
    };
    write("enter")?;
    thread::sleep(HOLD_TIME);
    write("leave")?;
    let end_ns = monotonic_ns();
    match guard.is_held() {
        true => println!("held {token} {start_ns} {end_ns}"),
        false => println!("lost {token}"),
    }
    Ok(())
}

/// Reads `CLOCK_MONOTONIC`, which is comparable between processes on one machine.
fn monotonic_ns() -> u128 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time) }, 0);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32).as_nanos()
}
