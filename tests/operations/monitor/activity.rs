//! Round-trip time, idle time, pending bytes and message counts on the pages: they agree with what
//! the clients do, on both servers.

use crate::support::actors::{QUIET, TEST_TIMEOUT, join, subscribe, write_publish};
use crate::support::http::get;
use crate::support::{Certificates, Launch, RawClient, Server, wait_until};
use serde_json::Value;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

fn servers() -> [Launch; 3] {
    [
        Launch::trunkline(1),
        Launch::trunkline(2),
        Launch::nats_server().expect("nats-server is installed"),
    ]
}

fn start(launch: Launch) -> Server {
    let launch = launch.flags(["-m", "-1"]);
    launch.start().expect("the server starts")
}

fn named(server: &Server, name: &str) -> RawClient {
    server.join(&QUIET.replace('}', &format!(",\"name\":\"{name}\"}}")))
}

fn connz(server: &Server) -> Value {
    get(server.monitor(), "/connz")
        .expect("the server replies")
        .json()
}

fn entry<'a>(page: &'a Value, name: &str) -> &'a Value {
    let entries = page["connections"].as_array().expect("a list");
    let found = entries.iter().find(|entry| entry["name"] == name);
    found.unwrap_or_else(|| panic!("{name} is listed: {page}"))
}

/// Seconds since midnight.
fn time_of_day(stamp: &Value) -> f64 {
    let stamp = stamp.as_str().expect("a time");
    let time = stamp.split_once('T').expect("a date before it").1;
    let time = time.trim_end_matches('Z');
    let parts: Vec<f64> = time
        .split(':')
        .map(|part| part.parse().expect("a number"))
        .collect();
    parts[0] * 3600.0 + parts[1] * 60.0 + parts[2]
}

/// Seconds between two times of one page.
fn between(page: &Value, earlier: &Value) -> f64 {
    (time_of_day(&page["now"]) - time_of_day(earlier)).rem_euclid(86_400.0)
}

#[test]
fn idle_time_starts_at_the_last_message() {
    for launch in servers() {
        let server = start(launch);
        let mut quiet = named(&server, "quiet");
        let mut reader = named(&server, "reader");
        let mut busy = named(&server, "busy");
        subscribe(&mut reader, "a 1");
        thread::sleep(Duration::from_millis(1_300));
        let before = Instant::now();
        quiet.send(b"PUB a 1\r\nx\r\n").expect("the server reads");
        reader.message().expect("a message arrives");
        let after = Instant::now();
        thread::sleep(Duration::from_millis(2_200));
        busy.send(b"PUB b 1\r\nx\r\n").expect("the server reads");
        busy.sync().expect("the server answers");
        let least = after.elapsed();
        let page = connz(&server);
        let most = before.elapsed().as_secs_f64() + 0.05;
        let least = least.as_secs_f64() - 0.05;
        for name in ["quiet", "reader"] {
            let entry = entry(&page, name);
            let gone = between(&page, &entry["last_activity"]);
            assert!((least..most).contains(&gone), "{name} for {gone} s: {page}");
            // Both are rounded down to seconds, perhaps at slightly different times.
            let told = entry["idle"].as_str().expect("a text");
            let told: f64 = told.trim_end_matches('s').parse().expect("seconds");
            assert!(
                (least.floor()..=most.floor()).contains(&told),
                "{name}: {page}"
            );
        }
        let busy = entry(&page, "busy");
        let quiet = entry(&page, "quiet");
        let busy_for = between(&page, &busy["last_activity"]);
        let quiet_for = between(&page, &quiet["last_activity"]);
        assert!(busy_for < quiet_for - 1.0, "{page}");
        assert_ne!(busy["idle"], quiet["idle"], "{page}");
    }
}

#[test]
fn unread_bytes_are_pending() {
    const MESSAGES: usize = 500;
    const SIZE: usize = 60_000;
    for launch in servers() {
        let server = start(launch);
        let mut slow = named(&server, "slow");
        let mut quick = named(&server, "quick");
        subscribe(&mut slow, "a 1");
        subscribe(&mut quick, "b 1");
        let mut writer = join(server.address());
        let mut bytes = Vec::new();
        for _ in 0..MESSAGES {
            write_publish(&mut bytes, "a", &[b'x'; SIZE]);
        }
        write_publish(&mut bytes, "b", b"x");
        writer.send(&bytes).expect("the server reads");
        quick.message().expect("a message arrives");
        writer.sync().expect("the server answers");
        let page = connz(&server);
        let pending = entry(&page, "slow")["pending_bytes"]
            .as_u64()
            .expect("a number");
        // The rest is in the sockets' buffers.
        let all = (MESSAGES * (SIZE + 20)) as u64;
        assert!((all / 3..all).contains(&pending), "{pending} of {all}");
        // A client may read a message before the kernel reports to the shard that it was sent.
        let is_read = |name| entry(&connz(&server), name)["pending_bytes"] == 0;
        assert!(
            wait_until(TEST_TIMEOUT, || is_read("quick")),
            "{}",
            connz(&server)
        );
        slow.patience(TEST_TIMEOUT);
        for _ in 0..MESSAGES {
            slow.message().expect("a message arrives");
        }
        assert!(
            wait_until(TEST_TIMEOUT, || is_read("slow")),
            "{}",
            connz(&server)
        );
    }
}

#[test]
fn a_tls_client_starts_with_its_socket() {
    const THINKING: Duration = Duration::from_millis(200);
    let certificates = Certificates::create();
    for launch in servers() {
        let server = start(launch.config_line(&certificates.block("timeout: 20")));
        let mut client = server.connect();
        assert!(
            client
                .line()
                .expect("the server greets")
                .starts_with(b"INFO {")
        );
        thread::sleep(THINKING);
        client
            .secure(&certificates.client(), "localhost")
            .expect("the handshake succeeds");
        let connect = QUIET.replace('}', ",\"name\":\"far\"}");
        let connect = format!("CONNECT {connect}\r\n");
        client.send(connect.as_bytes()).expect("the server reads");
        client.sync().expect("the server answers");
        let page = connz(&server);
        let entry = entry(&page, "far");
        // Only the first PING, two seconds later, measures the real time.
        let rtt = entry["rtt"].as_str().expect("a time");
        let number_of = |unit: &str| rtt.strip_suffix(unit)?.parse::<f64>().ok();
        let millis = number_of("ms").or_else(|| Some(number_of("s")? * 1000.0));
        assert!(millis.is_some_and(|millis| millis >= 200.0), "{page}");
        let age = between(&page, &entry["start"]);
        assert!(age >= THINKING.as_secs_f64(), "{age} s old: {page}");
    }
}

#[test]
fn messages_of_stream_imports_are_counted() {
    const ACCOUNTS: &str = r#"accounts {
      A { users: [{user: a, password: p}], exports: [{stream: "orders.>"}] }
      B { users: [{user: b, password: p}], imports: [{stream: {account: A, subject: "orders.>"}}] }
    }"#;
    let connect =
        |user: &str| QUIET.replace('}', &format!(",\"user\":\"{user}\",\"pass\":\"p\"}}"));
    for launch in servers() {
        let server = start(launch.config_line(ACCOUNTS));
        let mut importer = server.join(&connect("b"));
        subscribe(&mut importer, "orders.> 7");
        let mut exporter = server.join(&connect("a"));
        exporter
            .send(&b"PUB orders.x 1\r\nx\r\n".repeat(20))
            .expect("the server reads");
        importer
            .send(b"PUB orders.own 1\r\nx\r\n")
            .expect("the server reads");
        for _ in 0..21 {
            importer.message().expect("a message arrives");
        }
        let page = |path: &str| {
            get(server.monitor(), path)
                .expect("the server replies")
                .json()
        };
        let sum = |list: &Value| -> u64 {
            let list = list.as_array().expect("a list").iter();
            let of_it = list.filter(|one| one["subject"] == "orders.>");
            of_it
                .map(|one| one["msgs"].as_u64().expect("a number"))
                .sum()
        };
        let all = page("/subsz?subs=1");
        assert_eq!(sum(&all["subscriptions_list"]), 21, "{all}");
        // In the list of a connection, a subscription counts only messages of its own account.
        let connz = page("/connz?subs=detail&acc=B");
        let details = &connz["connections"][0]["subscriptions_list_detail"];
        assert_eq!(sum(details), 1, "{connz}");
        if page("/varz").get("trunkline").is_some() {
            let level = page("/dashboard/subjects?below=orders.%3E");
            assert_eq!(sum(&level["here"]), 21, "{level}");
        }
    }
}

/// A page about accounts needs several queries to each shard, and connections close between them.
#[test]
fn expensive_connections_that_come_and_go_are_counted_once() {
    const READINGS: usize = 150;
    for shards in [1, 2] {
        let server = start(Launch::trunkline(shards));
        let address = server.address();
        let is_over = AtomicBool::new(false);
        let come_and_go = || {
            let mut messages = b"PUB none 1\r\nx\r\n".repeat(2_000);
            messages.extend_from_slice(b"PING\r\n");
            // With a time limit, so that the test ends if a page fails.
            let begin = Instant::now();
            while !is_over.load(Relaxed) && begin.elapsed() < Duration::from_secs(60) {
                let mut client = join(address);
                client.send(&messages).expect("the server reads");
                assert_eq!(client.line().expect("an answer arrives"), b"PONG\r\n");
            }
        };
        thread::scope(|scope| {
            scope.spawn(come_and_go);
            scope.spawn(come_and_go);
            let mut before = 0;
            let wrong = (0..READINGS).find_map(|_| {
                let page = |path: &str| {
                    get(server.monitor(), path)
                        .expect("the server replies")
                        .json()
                };
                let accounts = page("/accstatz?unused=1");
                let accounts = accounts["account_statz"].as_array().expect("a list").iter();
                let received = |one: &Value| one["received"]["msgs"].as_u64().expect("a number");
                let of_accounts: u64 = accounts.map(received).sum();
                let of_server = page("/varz")["in_msgs"].as_u64().expect("a number");
                let is_right = (before..=of_server).contains(&of_accounts);
                let told = (!is_right).then_some((before, of_accounts, of_server));
                before = of_accounts;
                told
            });
            is_over.store(true, Relaxed);
            assert_eq!(wrong, None, "before, now, and of the server afterwards");
        });
    }
}
