//! With little memory, the broker refuses what does not fit, and lives.

use crate::support::http::get;
use crate::support::{Folder, Launch, RawClient, Server};
use serde_json::Value;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const PLAIN: &str = r#"{"verbose":false}"#;
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn with_streams(store: &Folder) -> Launch {
    let store = store.path().to_string_lossy();
    Launch::trunkline(2).flags(["-m", "-1", "-js", "-sd", &store])
}

fn start(launch: Launch) -> Server {
    launch.start().unwrap_or_else(|error| panic!("{error}"))
}

fn join(server: &Server) -> RawClient {
    let mut client = server.join(PLAIN);
    client.patience(TEST_TIMEOUT);
    client
}

fn varz(server: &Server) -> Value {
    get(server.monitor(), "/varz").expect("a page").json()
}

fn peak_bytes(server: &Server) -> u64 {
    server.memory_kib("VmHWM").expect("the server lives") * 1024
}

fn create(client: &mut RawClient, name: &str, storage: &str) {
    let config = format!(r#"{{"name":"{name}","storage":"{storage}"}}"#);
    let answer = client.ask(&format!("$JS.API.STREAM.CREATE.{name}"), &config);
    assert!(answer["error"].is_null(), "{answer}");
}

/// Publishes until the stream refuses. Returns the bytes that it has taken.
fn fill(client: &mut RawClient, stream: &str) -> u64 {
    let body = "x".repeat(500_000);
    for count in 0..1000 {
        let answer = client.ask(stream, &body);
        if !answer["error"].is_null() {
            assert_eq!(answer["error"]["err_code"], 10023, "{answer}");
            return count * body.len() as u64;
        }
    }
    panic!("nothing was refused");
}

#[test]
fn the_limit_is_shown_and_a_memory_stream_ends_at_its_part() {
    let store = Folder::create().expect("a folder");
    let server = start(with_streams(&store).config_line("memory_limit: 256MB"));
    let log = server.log();
    assert!(
        log.contains("Memory limit: 256.00 MB (memory_limit)"),
        "{log}"
    );
    assert!(!log.contains("may run out of memory"), "{log}");
    let varz = varz(&server);
    assert_eq!(varz["memory_limit"], 256 * MIB);
    assert_eq!(varz["memory_limit_source"], "configuration");
    let metrics = get(server.monitor(), "/metrics").expect("a page").text();
    let is_shown = |line: &str| {
        line.starts_with("trunkline_memory_limit_bytes{")
            && line.contains(r#"source="configuration"} 268435456"#)
    };
    assert!(metrics.lines().any(is_shown), "{metrics}");

    let mut client = join(&server);
    create(&mut client, "M", "memory");
    assert!((47 * MIB..=48 * MIB).contains(&fill(&mut client, "M")));
    assert!(peak_bytes(&server) < 256 * MIB);
}

#[test]
fn a_limited_address_space_is_enough_for_files_and_memory_streams() {
    let store = Folder::create().expect("a folder");
    let server = start(with_streams(&store).prelude("ulimit -v 1048576"));
    let mut client = join(&server);
    create(&mut client, "F", "file");
    create(&mut client, "M", "memory");
    let body = "x".repeat(1_000_000);
    for sequence in 1..=100 {
        assert_eq!(client.ask("F", &body)["seq"], sequence);
    }
    assert!((111 * MIB..=112 * MIB).contains(&fill(&mut client, "M")));
    let varz = varz(&server);
    assert_eq!(varz["memory_limit"], 512 * MIB);
    assert_eq!(varz["memory_limit_source"], "address_space");
}

#[test]
fn what_accounts_promise_raises_the_default_of_memory_streams() {
    let store = Folder::create().expect("a folder");
    let config = |mib: u64| {
        format!("memory_limit: 1000MB\naccounts {{ A {{ jetstream {{ max_mem: {mib}MB }} }} }}")
    };
    let server = start(with_streams(&store).config_line(&config(700)));
    let memory_store = || varz(&server)["jetstream"]["config"]["max_memory"].clone();
    assert_eq!(memory_store(), 700 * MIB);
    assert!(server.log().contains("may run out of memory"));
    assert_eq!(server.reload(&config(750)), Ok(true), "{}", server.log());
    assert_eq!(memory_store(), 750 * MIB);
    assert_eq!(server.reload(&config(751)), Ok(false), "{}", server.log());
}

#[test]
fn a_key_wins_over_its_part() {
    let store = Folder::create().expect("a folder");
    let config = format!(
        "memory_limit: 256MB\njetstream {{ store_dir: {:?}, max_mem: 60MB }}",
        store.path()
    );
    let server = start(Launch::trunkline(2).config_line(&config));
    let mut client = join(&server);
    create(&mut client, "M", "memory");
    assert!((59 * MIB..=60 * MIB).contains(&fill(&mut client, "M")));
}

/// Subscribers that never read.
fn stuck(server: &Server, count: usize) -> Vec<RawClient> {
    let subscribe = |_| {
        let mut client = join(server);
        client.subscribe("news");
        client
    };
    (0..count).map(subscribe).collect()
}

#[test]
fn slow_consumers_are_closed_before_they_take_all_memory() {
    let launch = Launch::trunkline(2).flags(["-m", "-1", "--memory_limit", "256MB"]);
    let server = start(launch.config_line("write_deadline: 10m"));
    let _stuck = stuck(&server, 12);
    let mut publisher = join(&server);
    // Each subscriber gets a copy of 40 MB, which is below `max_pending`.
    for _ in 0..20_000 {
        publisher.publish("news", &[b'x'; 2000]);
    }
    publisher.sync().expect("the server answers");
    assert!(server.logs_within("memory_limit leaves no space", TEST_TIMEOUT));
    assert!(peak_bytes(&server) < 256 * MIB, "{}", peak_bytes(&server));
}

#[test]
fn a_payload_that_waits_for_many_clients_counts_once() {
    let launch = Launch::trunkline(2).flags(["-m", "-1", "--memory_limit", "256MB"]);
    let server = start(launch.config_line("write_deadline: 10m"));
    let mut late = stuck(&server, 20);
    let mut publisher = join(&server);
    let body = vec![b'x'; 500_000];
    for _ in 0..40 {
        publisher.publish("news", &body);
    }
    publisher.sync().expect("the server answers");
    for client in &mut late {
        for _ in 0..40 {
            assert_eq!(client.message().expect("a message").body.len(), body.len());
        }
    }
    assert_eq!(varz(&server)["slow_consumers"], 0);
}
