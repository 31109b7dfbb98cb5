//! What the programs share: where the cluster is, and as whom, from the environment
//! (`DKV_ENDPOINTS`; `DKV_TRUST`, `DKV_CERTIFICATE`, `DKV_KEY`, or else `DKV_BUNDLE`, or
//! `DKV_INSECURE=1`; `DKV_TIMEOUT_MS`); and `--NAME N` options.

use std::env;
use std::time::Duration;

use dkv::{Client, Credentials};

pub fn client() -> dkv::Result<Client> {
    let given = |name: &str| env::var(name).unwrap_or_default();
    let endpoints: Vec<_> = given("DKV_ENDPOINTS").split(',').map(String::from).collect();
    let client = if given("DKV_INSECURE") == "1" {
        Client::connect_insecure(endpoints)?
    } else if given("DKV_KEY").is_empty() && given("DKV_ENDPOINTS").is_empty() {
        Client::from_bundle(given("DKV_BUNDLE"))?
    } else if given("DKV_KEY").is_empty() {
        Client::connect(endpoints, Credentials::read_bundle(given("DKV_BUNDLE"))?)?
    } else {
        let (trust, certificate) = (given("DKV_TRUST"), given("DKV_CERTIFICATE"));
        Client::connect(endpoints, Credentials::read(trust, certificate, given("DKV_KEY"))?)?
    };
    let timeout_ms = given("DKV_TIMEOUT_MS").parse().unwrap_or(5000);
    Ok(client.with_timeout(Duration::from_millis(timeout_ms)))
}

#[allow(dead_code)] // not every program has options
pub fn number(name: &str, default: u64) -> u64 {
    let mut arguments = env::args().skip_while(|it| it.strip_prefix("--") != Some(name));
    let given = arguments.nth(1);
    given.map_or(default, |it| it.parse().expect("a whole number follows the option"))
}
