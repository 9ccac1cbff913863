//! An idle server uses hardly any processor time, and an idle connection with a subscription hardly
//! any memory (promise 7 of docs/internals/architecture.md). The limits here are for a debug build
//! on a busy machine; the benchmark measures the real values.

use crate::support::Launch;
use crate::support::actors::join;
use std::thread;
use std::time::Duration;

/// The first connections allocate shared memory. Only later ones are measured.
const FIRST: usize = 1_000;
const CONNECTIONS: usize = 4_000;
const BYTES_PER_CONNECTION_MAX: u64 = 4 << 10;
const WATCHED: Duration = Duration::from_secs(3);
/// Thousandths of one core.
const PROCESSOR_MAX: u32 = 50;

on_1_2_and_4_shards!(expensive_idle_connections);

fn expensive_idle_connections(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let mut clients: Vec<_> = (0..FIRST).map(|index| idle(&server, index)).collect();
    let before_kib = server.resident_kib();
    clients.extend((FIRST..FIRST + CONNECTIONS).map(|index| idle(&server, index)));
    let grown = (server.resident_kib() - before_kib) * 1024;
    let each = grown / CONNECTIONS as u64;

    // Wait for the first round-trip measurement, 2 seconds after the connect.
    thread::sleep(Duration::from_millis(2_500));
    let start = server.run_time();
    thread::sleep(WATCHED);
    let used = server.run_time() - start;
    println!("{each} bytes per idle connection; {used:?} of processor time in {WATCHED:?}");
    assert!(
        each < BYTES_PER_CONNECTION_MAX,
        "{each} bytes per idle connection"
    );
    assert!(
        used < WATCHED * PROCESSOR_MAX / 1000,
        "an idle server ran for {used:?} of {WATCHED:?}"
    );
    for client in clients.iter_mut().step_by(97) {
        client.send(b"PING\r\n").expect("the server reads");
    }
}

fn idle(server: &crate::support::Server, index: usize) -> crate::support::RawClient {
    let mut client = join(server.address());
    client
        .send(format!("SUB idle.{index} 1\r\n").as_bytes())
        .expect("the server reads");
    client.sync().expect("the server answers");
    client
}
