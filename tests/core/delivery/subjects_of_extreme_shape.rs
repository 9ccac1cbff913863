//! Subjects and patterns of maximum length and depth work across shards. One byte more closes only
//! that client.

use crate::support::Launch;
use crate::support::actors::{Bystanders, TEST_TIMEOUT, join};

/// `max_control_line`: the bytes between the verb and the end of the line.
const LINE_MAX: usize = 4096;

/// The maximum of `max_control_line`, and of all subjects, wherever they come from.
const SUBJECT_MAX: usize = 65_535;

/// The broker searches the first 16 KiB of the headers for a trace request.
const TRACE_DESTINATION_MAX: usize = 16 * 1024 - "NATS/1.0\r\nNats-Trace-Dest: \r\n".len();

on_1_2_and_4_shards!(
    long_and_deep_subjects_work,
    one_byte_more_closes,
    no_subject_is_long_enough_to_end_the_broker,
);

fn long_and_deep_subjects_work(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let bystanders = Bystanders::start(server.address());
    let mut publisher = join(server.address());
    let mut clients: Vec<_> = (0..5).map(|_| join(server.address())).collect();
    let long = "x".repeat(LINE_MAX - 20);
    let deep = vec!["a"; (LINE_MAX - 20) / 2].join(".");
    let tokens = deep.split('.').count();
    let stars = vec!["*"; tokens].join(".");
    let mixed = (0..tokens).map(|depth| if depth % 2 == 0 { "*" } else { "a" });
    let mixed = mixed.collect::<Vec<_>>().join(".");
    let rest = format!("{}.>", vec!["a"; tokens - 1].join("."));
    let patterns = [
        (&long, &long),
        (&deep, &deep),
        (&deep, &stars),
        (&deep, &mixed),
        (&deep, &rest),
    ];
    for round in 0..20 {
        for (client, (subject, pattern)) in clients.iter_mut().zip(patterns) {
            crate::support::actors::subscribe(client, &format!("{pattern} {round}"));
            publisher
                .send(format!("PUB {subject} 2\r\nhi\r\n").as_bytes())
                .expect("the server reads");
            let message = client.message().expect("it arrives");
            assert!(message.subject == *subject && message.body == b"hi");
            client
                .send(format!("UNSUB {round}\r\n").as_bytes())
                .expect("the server reads");
            client.sync().expect("the server answers");
        }
    }
    // All subscribe at the same time, and each gets a copy.
    for (client, (_, pattern)) in clients.iter_mut().zip(patterns) {
        crate::support::actors::subscribe(client, &format!("{pattern} 1"));
    }
    publisher
        .send(format!("PUB {deep} 2\r\nhi\r\n").as_bytes())
        .expect("the server reads");
    for client in &mut clients[1..] {
        assert_eq!(client.message().expect("each gets a copy").body, b"hi");
    }
    bystanders.finish();
}

fn one_byte_more_closes(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let bystanders = Bystanders::start(server.address());
    for verb in ["PUB", "SUB", "UNSUB", "HPUB", "CONNECT"] {
        for length in [LINE_MAX + 1, 10 * LINE_MAX, 1 << 20] {
            let mut client = server.join(r#"{"verbose":false,"headers":true}"#);
            client.patience(TEST_TIMEOUT);
            drop(client.send(format!("{verb} {}", "x".repeat(length)).as_bytes()));
            match client.line() {
                Ok(line) => assert_eq!(line, b"-ERR 'maximum control line exceeded'\r\n"),
                Err(_) => assert!(client.has_ended(), "{verb} of {length} bytes closes"),
            }
        }
    }
    bystanders.finish();
}

/// Subjects can become too long in several ways. Trace destinations come from headers, which can be
/// as long as a payload. Mappings can lengthen subjects. And the server may add a header to the
/// longest possible line.
fn no_subject_is_long_enough_to_end_the_broker(shards: u32) {
    let server = Launch::trunkline(shards)
        .config_line(&format!("max_control_line: {SUBJECT_MAX}"))
        .config_line("mappings: { \"double.*\": \"$1.$1.x\" }")
        .start()
        .expect("the server starts");
    let bystanders = Bystanders::start(server.address());
    // On every shard, a client subscribes to everything except the bystanders' subjects.
    let mut watchers: Vec<_> = (0..4).map(|_| join(server.address())).collect();
    for watcher in &mut watchers {
        crate::support::actors::subscribe(watcher, "* 1");
        crate::support::actors::subscribe(watcher, "*.*.x 2");
    }
    let mut publisher = server.join(r#"{"verbose":false,"headers":true,"no_responders":true}"#);
    publisher.patience(TEST_TIMEOUT);
    let traced = |destination: usize| {
        let headers = format!(
            "NATS/1.0\r\nNats-Trace-Dest: {}\r\n\r\n",
            "d".repeat(destination)
        );
        format!("HPUB traced {0} {0}\r\n{headers}\r\n", headers.len())
    };
    let mapped = |token: usize| format!("PUB double.{} 2\r\nhi\r\n", "t".repeat(token));
    // The server adds a header, so the lengths in the line may need more digits.
    let marked = {
        let mut headers =
            "NATS/1.0\r\nNats-Trace-Dest: d\r\nNats-Trace-Origin-Account: a\r\nX: ".to_owned();
        headers += &"x".repeat(95 - headers.len());
        headers += "\r\n\r\n";
        let reply = "r".repeat(SUBJECT_MAX - "m  99 99".len());
        format!("HPUB m {reply} 99 99\r\n{headers}\r\n")
    };
    let longest = (SUBJECT_MAX - 3) / 2;
    let too_long = SUBJECT_MAX - "double. 2".len();
    let told = "d".repeat(TRACE_DESTINATION_MAX);
    let repeated = format!("{0}.{0}.x", "t".repeat(longest));
    let plain = "s".repeat(SUBJECT_MAX - 2);
    let cases: [(String, &[&str]); 8] = [
        (traced(70_000), &["traced"]),
        (traced(TRACE_DESTINATION_MAX), &["traced", &told]),
        (traced(TRACE_DESTINATION_MAX + 1), &["traced"]),
        (mapped(longest), &[&repeated]),
        (mapped(longest + 1), &[]),
        (mapped(too_long), &[]),
        (marked, &["m"]),
        (format!("PUB {plain} 0\r\n\r\n"), &[&plain]),
    ];
    for (publish, arrive) in cases {
        publisher
            .send(publish.as_bytes())
            .expect("the server reads");
        publisher.sync().expect("the server answers");
        for watcher in &mut watchers {
            let arrived = arrive.iter().map(|_| watcher.message());
            let mut arrived: Vec<String> = arrived
                .map(|message| {
                    message
                        .unwrap_or_else(|error| panic!("{}: {error}", &publish[..40]))
                        .subject
                })
                .collect();
            arrived.sort_by_key(|subject| subject != "traced");
            assert!(arrived == arrive, "{}", &publish[..20]);
        }
    }
    bystanders.finish();
}
