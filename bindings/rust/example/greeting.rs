//! A first walk: `cargo run --example greeting -- ../../.local/certs/admin.dkvkey`, beside
//! `make run`.

use dkv::{Client, Error, Keys};

fn main() -> Result<(), Error> {
    let bundle = std::env::args().nth(1).unwrap_or_else(|| ".local/certs/admin.dkvkey".into());
    let kv = Client::from_bundle(bundle)?;

    let revision = kv.put("greeting", "hello").wait()?;
    kv.put("greeting", "hi").expected(revision).wait()?;
    match kv.put("greeting", "too late").expected(revision).wait() {
        Err(error) if error.conflict().is_some() => println!("somebody was faster: {error}"),
        other => println!("unexpected: {other:?}"),
    }
    for (key, item) in kv.list(&Keys::prefix("greet"))?.items {
        println!("{} = {}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&item.value));
    }
    kv.delete("greeting").wait()?;
    Ok(())
}
