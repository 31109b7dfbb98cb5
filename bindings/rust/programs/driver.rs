//! The conformance kit's hand inside this binding: does what a line of stdin says with the ordinary
//! calls of the library, a thread a line, and writes what came of it to stdout. It adds nothing.

mod arguments;

use std::io::{self, BufRead, Write as _};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use dkv::{
    Applied, Call, Client, Compare, Error, Item, Keys, Lease, LockGuard, Op, OpResult, Repeat, Txn,
};
use serde_json::{json, Value};

/// What the lines `lease` and `lock` have taken, until `release` or the end.
#[derive(Default)]
struct Holding {
    lease: Option<Lease>,
    lock: Option<LockGuard>,
}

fn main() {
    let client = arguments::client();
    let name = concat!("dkv-rust ", env!("CARGO_PKG_VERSION"));
    let offers = ["txn", "lease", "watch", "lock"];
    say(&json!({"ready": name, "outstanding": 64, "bundle": true, "offers": offers}));
    let holding = &Mutex::default();
    thread::scope(|scope| {
        for text in io::stdin().lock().lines().map_while(Result::ok) {
            let client = client.as_ref();
            scope.spawn(move || {
                let line: Value = serde_json::from_str(&text).expect("a line of JSON");
                let answer =
                    client.map_err(Clone::clone).and_then(|it| carry_out(it, holding, &line));
                let (field, said) = match answer {
                    Ok(ok) => ("ok", ok),
                    Err(error) => ("error", told(&error)),
                };
                say(&json!({"n": line["n"], field: said}));
            });
        }
    });
}

fn say(line: &Value) {
    let mut out = io::stdout().lock();
    writeln!(out, "{line}").and_then(|()| out.flush()).expect("somebody reads this");
}

fn carry_out(client: &Client, holding: &Mutex<Holding>, line: &Value) -> dkv::Result<Value> {
    let (key, value) = (bytes(&line["key"]), bytes(&line["value"]));
    let holding = || holding.lock().expect("no line has panicked");
    let time = |name| Duration::from_millis(line[name].as_u64().expect("milliseconds"));
    Ok(match line["op"].as_str() {
        Some("put") => json!({"key_revision": write(client.put(key, value), line)?}),
        Some("delete") => {
            let revision = write(client.delete(key), line)?;
            json!({"deleted": u8::from(revision > 0), "key_revision": revision})
        }
        Some("get") => match timed(client.get(key), line).wait()? {
            Some(it) => json!({
                "found": true, "value": hex(&it.value), "author": it.author,
                "key_revision": it.key_revision, "created": it.created, "version": it.version,
            }),
            None => json!({"found": false}),
        },
        Some("list") => list(client, line)?,
        Some("txn") => txn(client, &holding(), line)?,
        Some("watch") => watch(client, line)?,
        Some("lease") => {
            holding().lease = Some(client.lease(time("ttl_ms"))?);
            json!({})
        }
        Some("lock") => {
            let guard = client.lock(key).ttl(time("ttl_ms")).acquire_timeout(time("wait_ms"))?;
            let token = guard.as_ref().map_or(0, LockGuard::token);
            holding().lock = guard;
            json!({"token": token})
        }
        Some("held") => {
            let Holding { lease, lock } = &*holding();
            json!({"held": lease.iter().any(Lease::is_held) || lock.iter().any(LockGuard::is_held)})
        }
        Some("release") => {
            *holding() = Holding::default();
            json!({})
        }
        _ => {
            let status = timed(client.status(), line).wait()?.result;
            json!({"node": status["node"]["name"].as_str()})
        }
    })
}

fn timed<'a, T>(call: Call<'a, T>, line: &Value) -> Call<'a, T> {
    match line["timeout_ms"].as_u64() {
        Some(timeout_ms) => call.timeout(Duration::from_millis(timeout_ms)),
        None => call,
    }
}

fn write(mut call: Call<'_, u64>, line: &Value) -> dkv::Result<u64> {
    if let Some(expected) = line["expected"].as_u64() {
        call = call.expected(expected);
    }
    if line["session"] == false {
        call = call.repeat(Repeat::AfterRefusal);
    }
    timed(call, line).wait()
}

fn list(client: &Client, line: &Value) -> dkv::Result<Value> {
    let listing = client.list(&Keys {
        page: line["limit"].as_u64(),
        timeout: line["timeout_ms"].as_u64().map(Duration::from_millis),
        ..match line["prefix"].as_str() {
            Some(_) => Keys::prefix(bytes(&line["prefix"])),
            None => {
                Keys { start: bytes(&line["start"]), end: bytes(&line["end"]), ..Keys::default() }
            }
        }
    })?;
    let item = |(key, it): &(Vec<u8>, Item)| {
        json!([hex(key), hex(&it.value), it.key_revision, it.created, it.version])
    };
    Ok(json!({"items": listing.items.iter().map(item).collect::<Vec<_>>()}))
}

fn txn(client: &Client, holding: &Holding, line: &Value) -> dkv::Result<Value> {
    let key = bytes(&line["key"]);
    let mut txn = Txn::new().then(Op::put(&key, bytes(&line["value"]))).otherwise(Op::get(&key));
    if let Some(expected) = line["expected"].as_u64() {
        txn = txn.when(Compare::revision(&key).equals(expected));
    }
    if line["guard"] == true {
        txn = txn.when(holding.lock.as_ref().expect("a line has taken a lock").fence());
    }
    let outcome = client.txn(txn).wait()?;
    let value = match &outcome.results[..] {
        [OpResult::Get(Some(item))] => Some(hex(&item.value)),
        _ => None,
    };
    Ok(json!({"succeeded": outcome.succeeded, "revision": outcome.revision, "value": value}))
}

fn watch(client: &Client, line: &Value) -> dkv::Result<Value> {
    let mut watch = client.watch_prefix(bytes(&line["prefix"]));
    if let Some(revision) = line["after"].as_u64() {
        watch = watch.after(revision);
    }
    let mut events = Vec::new();
    for event in watch.start()?.take(line["count"].as_u64().expect("a count") as usize) {
        let event = event?;
        events.push(json!([hex(&event.key), event.item.map(|it| hex(&it.value)), event.revision]));
    }
    Ok(json!({"events": events}))
}

fn told(error: &Error) -> Value {
    let failure = error.failure();
    let (class, applied) = match (error, failure.applied) {
        (Error::Rejected(_), _) => ("rejected", "no"),
        (_, Applied::Yes) => ("uncertain", "yes"),
        _ => ("uncertain", "unknown"),
    };
    json!({
        "class": class, "code": failure.code, "applied": applied, "words": failure.words,
        "key_revision": failure.key_revision,
    })
}

fn bytes(hex: &Value) -> Vec<u8> {
    let hex = hex.as_str().unwrap_or_default();
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("two hex digits");
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|it| format!("{it:02x}")).collect()
}
