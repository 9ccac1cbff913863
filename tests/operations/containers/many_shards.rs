//! On a large machine, memory follows the work and not the number of cores.

use crate::support::actors::{TEST_TIMEOUT, join, subscribe};
use crate::support::cluster::{eventually, require};
use crate::support::{Launch, RawClient, Server};
use std::fs;

fn start(shards: u32, flags: &[&str]) -> Server {
    let launch = Launch::trunkline(shards).flags(flags.iter().copied());
    let server = launch.start().expect("it starts");
    assert!(server.logs_within("Server is ready", TEST_TIMEOUT));
    server
}

fn heap_kib(server: &Server) -> u64 {
    server.memory_kib("RssAnon").expect("the server lives")
}

fn rings(server: &Server) -> usize {
    let files = fs::read_dir(format!("/proc/{}/fd", server.pid())).expect("the server lives");
    let targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    targets
        .filter(|it| it.ends_with("anon_inode:[io_uring]"))
        .count()
}

/// A client with 5,000 subscriptions each of literal subjects, wildcards and queue groups.
fn subscriber(server: &Server) -> RawClient {
    let mut client = join(server.address());
    let lines = |it| format!("SUB a.{it} a{it}\r\nSUB b.{it}.> b{it}\r\nSUB c.{it} q c{it}\r\n");
    let lines: String = (0..5000).map(lines).collect();
    client.send(lines.as_bytes()).expect("sent");
    subscribe(&mut client, "last 1");
    client
}

#[test]
fn shards_without_work_take_little_memory() {
    let [few, many] = [4, 64].map(|shards| start(shards, &[]));
    let are_close = |kib_of_a_shard: u64| {
        let few = heap_kib(&few);
        let many = heap_kib(&many);
        require(
            many < few + 60 * kib_of_a_shard,
            format!("{few} and {many} KiB"),
        )
    };
    eventually("they are small when idle", || are_close(400));
    let _clients = [&few, &many].map(subscriber);
    eventually("they share the subscriptions", || are_close(600));
}

#[test]
fn the_first_client_of_a_shard_gets_a_ring_and_reaches_all_subscriptions() {
    let server = start(12, &["--io", "auto"]);
    let mut subscriber = subscriber(&server);
    let before = rings(&server);
    let mut publishers = Vec::new();
    for number in 1..12 {
        let mut publisher = join(server.address());
        for subject in ["a.#", "b.#.x", "c.#"] {
            let subject = subject.replace('#', &(400 * number).to_string());
            publisher.publish(&subject, subject.as_bytes());
            assert_eq!(
                subscriber.message().expect("a message").body,
                subject.as_bytes()
            );
        }
        publishers.push(publisher);
    }
    // Other servers of this user may have locked all the memory that it may lock.
    let is_rejected = server.log().contains("Using epoll");
    assert!(
        is_rejected || rings(&server) == before + 8,
        "{before} {}",
        rings(&server)
    );
}

#[test]
fn a_small_memory_limit_lowers_the_default_number_of_shards() {
    let launch = Launch::of(env!("CARGO_BIN_EXE_trunkline").into());
    let server = launch
        .config_line("memory_limit: 100MB")
        .start()
        .expect("it starts");
    let log = server.log();
    assert!(log.contains("Shards:   1\n"), "{log}");
    let has_more_cores = trunkline::os::machine::cores::usable_count() > 1;
    assert_eq!(
        log.contains("one shard for each 64 MB"),
        has_more_cores,
        "{log}"
    );
}

#[test]
fn the_doctor_counts_the_shards_of_a_small_memory_limit() {
    let launch = Launch::of(env!("CARGO_BIN_EXE_trunkline").into());
    let launch = launch.flags(["--memory_limit", "100MB", "doctor"]);
    let doctor = launch.command().output().expect("the program runs");
    let said = String::from_utf8_lossy(&doctor.stdout);
    let has_more_cores = trunkline::os::machine::cores::usable_count() > 1;
    assert!(doctor.status.success(), "{said}");
    assert_eq!(said.contains("Using 1 of"), has_more_cores, "{said}");
}
