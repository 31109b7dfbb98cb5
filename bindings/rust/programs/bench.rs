//! Measures put throughput and latency: `dkv-bench --outstanding 64 --seconds 3`.

mod arguments;

use std::collections::VecDeque;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use arguments::number;

fn main() -> Result<ExitCode, dkv::Error> {
    let kv = arguments::client()?;
    let outstanding_max = number("outstanding", 64) as usize;
    let value = vec![b'v'; number("bytes", 64) as usize];
    kv.put("bench/warm", &value).wait()?;
    let started_at = Instant::now();
    let stop_at = started_at + Duration::from_secs(number("seconds", 3));
    let mut outstanding = VecDeque::new();
    let mut latencies_ms = Vec::new();
    let mut errors = 0;
    let mut n = 0;
    loop {
        while outstanding.len() < outstanding_max && Instant::now() < stop_at {
            n += 1;
            let key = format!("bench/{}", n % 10_000);
            outstanding.push_back((kv.put(&key, &value).send(), Instant::now()));
        }
        let Some((put, sent_at)) = outstanding.pop_front() else {
            break;
        };
        match put.wait() {
            Ok(_) => latencies_ms.push(sent_at.elapsed().as_secs_f64() * 1000.0),
            Err(_) => errors += 1,
        }
    }
    let elapsed_s = started_at.elapsed().as_secs_f64();
    latencies_ms.sort_by(f64::total_cmp);
    let done = latencies_ms.len();
    let percentile = |fraction: f64| {
        let index = fraction * done.saturating_sub(1) as f64;
        latencies_ms.get(index as usize).copied().unwrap_or(0.0)
    };
    println!(
        "{:.0} puts/s, {done} completed, {errors} errors, p50 {:.1} ms, p99 {:.1} ms",
        done as f64 / elapsed_s,
        percentile(0.5),
        percentile(0.99)
    );
    Ok(if errors == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
