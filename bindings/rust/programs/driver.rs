//! The driver for the conformance suite. Runs each JSON command from stdin in its own thread, using
//! only the public API, and writes the result to stdout.

mod arguments;

use std::io::{self, BufRead, Write as _};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use dkv::{
    Applied, Call, Client, Compare, Deleted, Error, Item, Keys, Lease, LockGuard, Op, OpResult,
    Outcome, Repeat, Txn, Written,
};
use serde_json::{Value, json};

/// The results of the `lease` and `lock` commands, kept until `release` or exit.
#[derive(Default)]
struct HeldResources {
    lease: Option<Lease>,
    lock: Option<LockGuard>,
}

fn main() {
    let client = arguments::client();
    let name = concat!("dkv-rust ", env!("CARGO_PKG_VERSION"));
    let offers = ["txn", "lease", "watch", "lock"];
    // No constructor takes both credentials and the choice to do without them.
    let lacks = ["insecure_option"];
    print_json(&json!({
        "ready": name, "outstanding": 64, "bundle": true, "offers": offers, "lacks": lacks,
    }));
    let held = &Mutex::default();
    thread::scope(|scope| {
        for text in io::stdin().lock().lines().map_while(Result::ok) {
            let client = client.as_ref();
            scope.spawn(move || {
                let command: Value =
                    serde_json::from_str(&text).expect("command should be valid JSON");
                let response =
                    client.map_err(Clone::clone).and_then(|it| execute(it, held, &command));
                let (field, payload) = match response {
                    Ok(ok) => ("ok", ok),
                    Err(error) => ("error", error_json(&error)),
                };
                print_json(&json!({"n": command["n"], field: payload}));
            });
        }
    });
}

fn print_json(value: &Value) {
    let mut out = io::stdout().lock();
    writeln!(out, "{value}").and_then(|()| out.flush()).expect("stdout should be writable");
}

fn execute(client: &Client, held: &Mutex<HeldResources>, command: &Value) -> dkv::Result<Value> {
    let key = bytes(&command["key"]);
    let value = bytes(&command["value"]);
    let held = || held.lock().expect("mutex should not be poisoned");
    let time = |name| {
        Duration::from_millis(command[name].as_u64().expect("duration should be an integer"))
    };
    Ok(match command["op"].as_str() {
        Some("put") => {
            let written = write(client.put(key, value), Call::<Written>::expected, command)?;
            json!({"mod_revision": written.mod_revision})
        }
        Some("delete") => {
            json!({"deleted": write(client.delete(key), Call::<Deleted>::expected, command)?.count})
        }
        Some("get") => match with_timeout(client.get(key), command).wait()? {
            Some(it) => json!({
                "found": true, "value": hex(&it.value), "author": it.author,
                "mod_revision": it.mod_revision, "create_revision": it.create_revision,
                "version": it.version,
            }),
            None => json!({"found": false}),
        },
        Some("list") => list(client, command)?,
        Some("txn") => txn(client, &held(), command)?,
        Some("watch") => watch(client, command)?,
        Some("lease") => {
            held().lease = Some(client.lease(time("ttl_ms"))?);
            json!({})
        }
        Some("lock") => {
            let guard = client.lock(key).ttl(time("ttl_ms")).acquire_timeout(time("wait_ms"))?;
            let token = guard.as_ref().map_or(0, LockGuard::token);
            held().lock = guard;
            json!({"token": token})
        }
        Some("held") => {
            let HeldResources { lease, lock } = &*held();
            json!({"held": lease.iter().any(Lease::is_held) || lock.iter().any(LockGuard::is_held)})
        }
        Some("release") => {
            *held() = HeldResources::default();
            json!({})
        }
        _ => {
            let status = with_timeout(client.status(), command).wait()?.result;
            json!({"node": status["node"]["name"].as_str()})
        }
    })
}

fn with_timeout<'a, T>(call: Call<'a, T>, command: &Value) -> Call<'a, T> {
    match command["timeout_ms"].as_u64() {
        Some(timeout_ms) => call.timeout(Duration::from_millis(timeout_ms)),
        None => call,
    }
}

fn write<'a, T>(
    mut call: Call<'a, T>,
    with_expected: fn(Call<'a, T>, u64) -> Call<'a, T>,
    command: &Value,
) -> dkv::Result<T> {
    if let Some(expected) = command["expected"].as_u64() {
        call = with_expected(call, expected);
    }
    if command["session"] == false {
        call = call.repeat(Repeat::AfterRefusal);
    }
    with_timeout(call, command).wait()
}

fn list(client: &Client, command: &Value) -> dkv::Result<Value> {
    let mut keys = match command["prefix"].as_str() {
        Some(_) => Keys::prefix(bytes(&command["prefix"])),
        None => Keys::range(bytes(&command["start"]), bytes(&command["end"])),
    };
    if let Some(limit) = command["limit"].as_u64() {
        keys = keys.page_size(limit);
    }
    if let Some(timeout_ms) = command["timeout_ms"].as_u64() {
        keys = keys.timeout(Duration::from_millis(timeout_ms));
    }
    let listing = client.list(&keys)?;
    let item = |(key, it): &(Vec<u8>, Item)| {
        json!([hex(key), hex(&it.value), it.mod_revision, it.create_revision, it.version])
    };
    Ok(json!({"items": listing.items.iter().map(item).collect::<Vec<_>>()}))
}

fn txn(client: &Client, held: &HeldResources, command: &Value) -> dkv::Result<Value> {
    let key = bytes(&command["key"]);
    let mut txn = Txn::new().then(Op::put(&key, bytes(&command["value"]))).otherwise(Op::get(&key));
    if let Some(expected) = command["expected"].as_u64() {
        txn = txn.when(Compare::mod_revision(&key).equals(expected));
    }
    if command["guard"] == true {
        txn = txn
            .when(held.lock.as_ref().expect("`guard` requires an earlier `lock` command").fence());
    }
    let outcome = client.txn(txn).wait()?;
    let value = match &outcome.results[..] {
        [OpResult::Get(Some(item))] => Some(hex(&item.value)),
        _ => None,
    };
    let Outcome { succeeded, store_revision, .. } = outcome;
    Ok(json!({"succeeded": succeeded, "store_revision": store_revision, "value": value}))
}

fn watch(client: &Client, command: &Value) -> dkv::Result<Value> {
    let mut watch = client.watch_prefix(bytes(&command["prefix"]));
    if let Some(revision) = command["after"].as_u64() {
        watch = watch.after(revision);
    }
    let mut events = Vec::new();
    for event in watch
        .start()?
        .take(command["count"].as_u64().expect("`count` should be an integer") as usize)
    {
        let event = event?;
        events.push(json!([
            hex(&event.key),
            event.item.map(|it| hex(&it.value)),
            event.mod_revision
        ]));
    }
    Ok(json!({"events": events}))
}

fn error_json(error: &Error) -> Value {
    let failure = error.failure();
    let (class, applied) = match (error, failure.applied) {
        (Error::Rejected(_), _) => ("rejected", "no"),
        (_, Applied::Yes) => ("uncertain", "yes"),
        _ => ("uncertain", "unknown"),
    };
    json!({
        "class": class, "code": failure.code, "applied": applied, "message": failure.message,
        "mod_revision": failure.mod_revision,
    })
}

fn bytes(hex: &Value) -> Vec<u8> {
    let hex = hex.as_str().unwrap_or_default();
    let byte = |offset| {
        u8::from_str_radix(&hex[offset..offset + 2], 16).expect("field should be valid hex")
    };
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|it| format!("{it:02x}")).collect()
}
