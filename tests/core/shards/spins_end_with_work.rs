//! When a shard stops spinning because there is work, it finds that work. The kernel's flag for
//! deferred work can outlive the work. A shard that trusted the flag alone would take empty turns
//! without end.

use crate::support::actors::{Rng, join, subscribe, write_publish};
use crate::support::http::get;
use crate::support::{Launch, RawClient};
use std::io::Read as _;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

const CLIENTS: u64 = 30;
/// Long enough for the fault to appear several times.
const FOR: Duration = Duration::from_secs(6);
/// The longest time between two messages of a client.
const LISTEN_MAX_MICROS: usize = 40_000;
/// Turns that may be running during the query.
const SLACK: u64 = 10;
const LISTEN_MIN: Duration = Duration::from_micros(50);

#[test]
fn expensive_a_spin_that_paid_found_something() {
    let server = Launch::trunkline(2)
        .flags(["-m", "-1"])
        .start()
        .expect("the server starts");
    let address = server.address();
    // All clients connect before the first one publishes, because a message could arrive before the
    // PONG for a SUB.
    let clients: Vec<_> = (0..CLIENTS).map(|seed| connect(address, seed)).collect();
    let end = Instant::now() + FOR;
    thread::scope(|scope| {
        for (client, seed) in clients.into_iter().zip(0..) {
            scope.spawn(move || chat(client, seed, end));
        }
    });
    let metrics = get(server.monitor(), "/metrics")
        .expect("the server replies")
        .text();
    for shard in 0..2 {
        let of = |name: &str| figure(&metrics, name, shard);
        let paid = of("spins_paid_total");
        let busy = of("turn_seconds_count");
        assert!(
            paid <= busy + SLACK,
            "shard {shard}: {paid} spins paid, but {busy} turns had something to do"
        );
    }
}

/// Connects a client. Every other one subscribes.
fn connect(address: SocketAddr, seed: u64) -> RawClient {
    let mut client = join(address);
    if seed.is_multiple_of(2) {
        subscribe(&mut client, "orders.> 1");
    }
    client
}

/// Publishes single messages with pauses, so that shards have a reason to spin.
fn chat(mut client: RawClient, seed: u64, end: Instant) {
    let mut rng = Rng::new(seed);
    let mut publish = Vec::new();
    write_publish(&mut publish, "orders.new", &[b'x'; 400]);
    let mut heard = vec![0; 64 << 10];
    while Instant::now() < end {
        client.send(&publish).expect("the server reads");
        let pause = Duration::from_micros(1 + rng.below(LISTEN_MAX_MICROS) as u64);
        let until = Instant::now() + pause;
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            let listened = client.stream().set_read_timeout(Some(left.max(LISTEN_MIN)));
            listened.expect("the option is set");
            // A timeout is an error here, and is ignored.
            let _ = client.stream().read(&mut heard);
        }
    }
}

fn figure(metrics: &str, name: &str, shard: u32) -> u64 {
    let start = format!("trunkline_shard_{name}{{shard=\"{shard}\"}} ");
    let line = metrics.lines().find_map(|line| line.strip_prefix(&start));
    let line = line.unwrap_or_else(|| panic!("no {start} in {metrics}"));
    line.parse().expect("a whole number")
}
