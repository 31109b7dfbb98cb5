//! `dkv-contender NAME LOCK PREFIX AFTER_REVISION TTL_S`: takes turns at a lock with programs in
//! other languages, and prints what it holds, writes and sees. It ends after the key PREFIX + `end`.

use std::error::Error;
use std::time::Duration;
use std::{env, process, thread};

use dkv::{Client, LockGuard, Op, Txn, Watch};

const PATIENCE: Duration = Duration::from_secs(1);
const WORK: Duration = Duration::from_millis(20);

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let [name, lock, prefix, after, ttl] = &arguments[..] else {
        return Err("usage: dkv-contender NAME LOCK PREFIX AFTER_REVISION TTL_S".into());
    };
    let kv = Client::from_bundle(env::var("DKV_BUNDLE")?)?;
    let lock = kv.lock(lock).ttl(Duration::from_secs_f64(ttl.parse()?));
    let (watch, end) =
        (kv.watch_prefix(prefix).after(after.parse()?).start()?, prefix.clone() + "end");
    let watcher = thread::spawn(move || {
        if let Err(error) = print_events(watch, &end) {
            eprintln!("the watch has failed: {error}");
            process::exit(1);
        }
    });
    while !watcher.is_finished() {
        let turn = lock.acquire_timeout(PATIENCE).and_then(|guard| {
            guard.map_or(Ok(()), |guard| take_turn(&kv, &guard, name, &format!("{prefix}turn")))
        });
        match turn {
            Err(dkv::Error::Unknown(_)) | Ok(()) => {}
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error.into()),
        }
    }
    watcher.join().map_err(|_| "the watch has panicked".into())
}

fn print_events(watch: Watch, end: &str) -> dkv::Result<()> {
    for event in watch {
        let event = event?;
        let key = String::from_utf8_lossy(&event.key);
        if let Some(item) = &event.item {
            println!("event {} {key} {}", event.revision, item.text());
            if key == end {
                break;
            }
        }
    }
    Ok(())
}

fn take_turn(kv: &Client, guard: &LockGuard, name: &str, key: &str) -> dkv::Result<()> {
    let (token, from) = (guard.token(), monotonic_ns());
    let write = |step: &str| -> dkv::Result<()> {
        let value = format!("{step}:{name}:{token}");
        let outcome = kv.txn(Txn::new().when(guard.fence()).then(Op::put(key, &value))).wait()?;
        if outcome.succeeded {
            println!("wrote {} {value}", outcome.revision);
        }
        Ok(())
    };
    write("enter")?;
    thread::sleep(WORK);
    write("leave")?;
    let to = monotonic_ns();
    match guard.is_held() {
        true => println!("held {token} {from} {to}"),
        false => println!("lost {token}"),
    }
    Ok(())
}

/// The clock that all contenders of one machine share.
fn monotonic_ns() -> u128 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time) }, 0);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32).as_nanos()
}
