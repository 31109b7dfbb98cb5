//! Configuration shared by the test programs.
//!
//! The client is configured by `DKV_ENDPOINTS`, `DKV_TIMEOUT_MS` and one of: `DKV_BUNDLE`,
//! `DKV_INSECURE=1`, or `DKV_TRUST` with `DKV_CERTIFICATE` and `DKV_KEY`. Numeric options are given
//! as `--NAME N`.

use std::env;
use std::time::Duration;

use dkv::{Client, Credentials};

pub fn client() -> dkv::Result<Client> {
    let env_var = |name: &str| env::var(name).unwrap_or_default();
    let addresses = env_var("DKV_ENDPOINTS").replace(',', " ");
    let endpoints: Vec<_> = addresses.split_whitespace().collect();
    let client = if env_var("DKV_INSECURE") == "1" {
        Client::connect_insecure(endpoints)?
    } else if env_var("DKV_KEY").is_empty() && endpoints.is_empty() {
        Client::from_bundle(env_var("DKV_BUNDLE"))?
    } else if env_var("DKV_KEY").is_empty() {
        Client::connect(endpoints, Credentials::read_bundle(env_var("DKV_BUNDLE"))?)?
    } else {
        let trust = env_var("DKV_TRUST");
        let certificate = env_var("DKV_CERTIFICATE");
        Client::connect(endpoints, Credentials::read(trust, certificate, env_var("DKV_KEY"))?)?
    };
    let timeout_ms = env::var("DKV_TIMEOUT_MS")
        .map_or(5000, |it| it.parse().expect("DKV_TIMEOUT_MS should be an integer"));
    Ok(client.with_timeout(Duration::from_millis(timeout_ms)))
}

#[allow(dead_code)] // not every program has options
pub fn number(name: &str, default: u64) -> u64 {
    let mut arguments = env::args().skip_while(|it| it.strip_prefix("--") != Some(name));
    let value = arguments.nth(1);
    value.map_or(default, |it| it.parse().expect("option value should be an integer"))
}
