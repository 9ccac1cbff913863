//! Everything at once for `STRESS_SECONDS`: bystanders, floods, slow consumers, queue groups,
//! changing subscriptions and connections, resets and random bytes. The default is three seconds.
//!
//! `STRESS_SECONDS=300 cargo test --release --test server delivery::stress -- --nocapture`

use crate::support::actors::{Bystanders, QUIET, Rng, StopAtEnd, write_publish};
use crate::support::{Launch, RawClient, Server, wait_until};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const MEMORY_MAX_KIB: u64 = 1 << 20;

on_1_2_and_4_shards!(everything_at_once);

fn everything_at_once(shards: u32) {
    let seconds = std::env::var("STRESS_SECONDS");
    let seconds = seconds.map_or(3, |text| text.parse().expect("a number of seconds"));
    let mut server = Launch::trunkline(shards)
        .flags([
            "--max_pending",
            "8MB",
            "--write_deadline",
            "2s",
            "--ping_interval",
            "3s",
        ])
        .start()
        .expect("the server starts");
    let address = server.address();
    let files = server.open_files();
    let bystanders = Bystanders::start(address);
    let stop = AtomicBool::new(false);
    let acts = AtomicU64::new(0);
    let seed = std::process::id();
    println!("{shards} shards, seed {seed}");
    thread::scope(|scope| {
        for number in 0..4 {
            let stop = &stop;
            let acts = &acts;
            scope.spawn(move || {
                let mut rng = Rng::new(u64::from(seed) << 8 | number);
                while !stop.load(Ordering::Relaxed) {
                    act(address, &mut rng);
                    acts.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        watch(&server, &bystanders, &stop, Duration::from_secs(seconds));
    });
    bystanders.finish();
    assert!(server.is_running(), "{}", last_lines(&server));
    let closed = wait_until(Duration::from_secs(30), || server.open_files() <= files);
    assert!(
        closed,
        "descriptors: {files} before, {} now",
        server.open_files()
    );
    println!(
        "{} acts; memory at the end {} KiB",
        acts.into_inner(),
        server.resident_kib()
    );
}

/// Checks the broker regularly. Panics if something is wrong.
fn watch(server: &Server, bystanders: &Bystanders, stop: &AtomicBool, span: Duration) {
    let _stop_also_on_panic = StopAtEnd(stop);
    let end = Instant::now() + span;
    let mut next_line = Instant::now();
    while Instant::now() < end {
        bystanders.expect_progress();
        let memory_kib = server.resident_kib();
        assert!(memory_kib < MEMORY_MAX_KIB, "{memory_kib} KiB");
        assert!(!server.log().contains("panicked"), "{}", last_lines(server));
        if Instant::now() >= next_line {
            println!(
                "memory {memory_kib} KiB, {} descriptors",
                server.open_files()
            );
            next_line = Instant::now() + Duration::from_secs(10);
        }
        thread::sleep(Duration::from_millis(200));
    }
}

fn last_lines(server: &Server) -> String {
    let log = server.log();
    let lines: Vec<_> = log.lines().rev().take(30).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

/// Runs one client. Errors are expected.
fn act(address: SocketAddr, rng: &mut Rng) {
    let Ok(mut client) = RawClient::connect(address) else {
        return;
    };
    client.patience(Duration::from_millis(300));
    drop(client.send(format!("CONNECT {QUIET}\r\n").as_bytes()));
    match rng.below(8) {
        0 => drop(client.send(&rng.bytes(5_000))),
        1 => churn(&mut client, rng),
        2 => publish(&mut client, rng, 2_000, 50),
        3 => publish(&mut client, rng, 100, 60_000),
        4 => publish(&mut client, rng, 5, 1 << 20),
        5 => {
            // Subscribes to much and reads little of it.
            drop(client.send(b"SUB stress.> 1\r\n"));
            thread::sleep(Duration::from_millis(rng.below(1_500) as u64));
            drop(client.exactly(rng.below(1 << 20)));
        }
        6 => {
            let group = rng.below(3);
            drop(
                client.send(
                    format!(
                        "SUB stress.* crew{group} 1\r\nUNSUB 1 {}\r\n",
                        rng.below(500)
                    )
                    .as_bytes(),
                ),
            );
            for _ in 0..rng.below(500) {
                if client.line().is_err() {
                    break;
                }
            }
        }
        _ => {
            drop(client.send(b"SUB stress.1 1\r\nPUB stress.1 100000\r\nnot all of it"));
            thread::sleep(Duration::from_millis(rng.below(20) as u64));
        }
    }
    if rng.below(2) == 0 {
        let _ = rustix::net::sockopt::set_socket_linger(client.stream(), Some(Duration::ZERO));
    }
}

fn churn(client: &mut RawClient, rng: &mut Rng) {
    for sid in 0..rng.below(2_000) {
        let subject = format!("stress.{}.{}", rng.below(50), ["*", ">", "x"][rng.below(3)]);
        let group = ["", "crew0 ", "crew1 "][rng.below(3)];
        let gone = rng.below(sid + 1);
        if client
            .send(format!("SUB {subject} {group}{sid}\r\nUNSUB {gone}\r\n").as_bytes())
            .is_err()
        {
            return;
        }
    }
    drop(client.send(b"PING\r\n"));
    drop(client.line());
}

fn publish(client: &mut RawClient, rng: &mut Rng, count: usize, size: usize) {
    let payload = rng.bytes(1 + rng.clone().below(size));
    client
        .stream()
        .set_write_timeout(Some(Duration::from_secs(20)))
        .expect("the option is set");
    for _ in 0..count {
        let mut bytes = Vec::new();
        let subject = format!("stress.{}", rng.below(50));
        let deeper = [subject.clone(), format!("{subject}.x")];
        write_publish(&mut bytes, &deeper[rng.below(2)], &payload);
        if let Err(error) = client.send(&bytes) {
            assert_ne!(
                error.kind(),
                std::io::ErrorKind::WouldBlock,
                "a publisher was stuck for 20 s"
            );
            return;
        }
    }
}
