//! Messages are not disturbed by repeated reloads. Clients without changes get every message once
//! and in order, queue groups get one copy, requests get responses, and imports work. Refused files
//! in between change nothing.

use crate::support::actors::{
    Bystanders, StopAtEnd, TEST_TIMEOUT, join, join_as, request_until, respond, subscribe,
    write_publish,
};
use crate::support::{Launch, RawClient, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

on_1_2_and_4_shards!(expensive_messages_go_on, many_signals_at_once);

const RELOADS: usize = 40;
const WRITERS: usize = 2;
const MEMBERS: usize = 3;
const BATCH: usize = 100;

/// Configurations that differ in something that these clients should not notice, and invalid ones.
fn config(number: usize) -> String {
    let alert = match number % 8 {
        3 => "max_pending: 1MB",
        5 => "no_such_option: 1",
        7 => "accounts {",
        _ => "",
    };
    let payload = 1_000_000 + number;
    let debug = number.is_multiple_of(2);
    let (first, second) = match number % 3 {
        0 => ("{ stream: \"in.there\" }", "{ stream: \"shared.>\" }"),
        _ => ("{ stream: \"shared.>\" }", "{ stream: \"in.there\" }"),
    };
    format!(
        r#"
max_payload: {payload}
debug: {debug}
accounts {{
  HERE {{
    users: [
      {{ user: here, password: p, permissions {{ subscribe {{ deny: "nobody.says.{number}" }} }} }}
      {{ user: passing, password: "p{number}" }}
    ]
    exports: [ {first}, {{ service: "question.*" }}, {second}, {{ stream: "end" }} ]
    mappings {{ "unused.{number}": "elsewhere" }}
  }}
  THERE {{
    users: [ {{ user: there, password: p }} ]
    imports: [
      {{ stream {{ account: HERE, subject: "in.there" }}, to: "unused.{number}" }}
      {{ stream {{ account: HERE, subject: "shared.>" }}, prefix: from }}
      {{ stream {{ account: HERE, subject: "end" }} }}
      {{ service {{ account: HERE, subject: "question.*" }} }}
    ]
  }}
}}
no_auth_user: here
{alert}
"#
    )
}

fn is_rejected(number: usize) -> bool {
    matches!(number % 8, 3 | 5 | 7)
}

fn expensive_messages_go_on(shards: u32) {
    let server = Launch::trunkline(shards).config_line(&config(0));
    let server = server.start().expect("the server starts");
    let address = server.address();
    let bystanders = Bystanders::start(address);
    let listeners: Vec<_> = (0..shards)
        .flat_map(|_| [("here", "shared.* 1"), ("there", "from.shared.* 1")])
        .map(|(user, subject_and_sid)| listener(address, user, &[subject_and_sid, "end 2"]))
        .collect();
    let members: Vec<_> = (0..MEMBERS)
        .map(|_| listener(address, "here", &["shared.* group 1", "end 2"]))
        .collect();
    let mut responder = listener(address, "here", &["question.* 1", "end 2"]);
    let mut requester = join_as(address, "there", "p");
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let stop_at_end = StopAtEnd(&stop);
        let stop = &stop;
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let client = join_as(address, "here", "p");
                scope.spawn(move || write_until(client, writer, stop))
            })
            .collect();
        let listeners: Vec<_> = listeners
            .into_iter()
            .map(|client| scope.spawn(|| hear_all(client)))
            .collect();
        let members: Vec<_> = members
            .into_iter()
            .map(|client| scope.spawn(|| hear_all(client)))
            .collect();
        scope.spawn(move || while respond(&mut responder) {});
        let requests = scope.spawn(move || {
            request_until(&mut requester, "question.1", Duration::from_millis(1), stop)
        });

        let mut passing = None;
        for number in 1..RELOADS {
            let is_taken = server.reload(&config(number)).expect("an outcome");
            assert_eq!(is_taken, !is_rejected(number), "{}", server.log());
            if is_taken {
                // The user of the earlier configuration has another password now.
                let password = format!("p{number}");
                let before = passing.replace(join_as(address, "passing", &password));
                before.into_iter().for_each(turned_away);
            }
            bystanders.expect_progress();
        }
        drop(stop_at_end);
        let written: Vec<usize> = writers.into_iter().map(join_thread).collect();
        let all: BTreeSet<_> = (0..WRITERS)
            .flat_map(|writer| (0..written[writer]).map(move |number| (writer, number)))
            .collect();
        // The responder has to stay for the last request.
        assert!(join_thread(requests) > RELOADS / 2, "requests were made");
        let mut for_the_end = join_as(address, "here", "p");
        for_the_end
            .send(b"PUB end 0\r\n\r\n")
            .expect("the server reads");
        for listener in listeners.into_iter().map(join_thread) {
            assert_eq!(listener.len(), all.len(), "each message once");
            assert_eq!(BTreeSet::from_iter(listener), all);
        }
        let shares: Vec<_> = members.into_iter().flat_map(join_thread).collect();
        assert_eq!(shares.len(), all.len(), "one copy for the group");
        assert_eq!(BTreeSet::from_iter(shares), all);
    });
    bystanders.finish();
}

/// Subscribes to all of these.
fn listener(address: SocketAddr, user: &str, subjects_and_sids: &[&str]) -> RawClient {
    let mut client = join_as(address, user, "p");
    for words in subjects_and_sids {
        subscribe(&mut client, words);
    }
    client
}

fn join_thread<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().expect("no thread panics")
}

/// Publishes without a break until `stop`. Returns the number of messages.
fn write_until(mut client: RawClient, writer: usize, stop: &AtomicBool) -> usize {
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        let mut bytes = Vec::new();
        for number in written..written + BATCH {
            let body = number.to_string();
            write_publish(&mut bytes, &format!("shared.{writer}"), body.as_bytes());
        }
        client.send(&bytes).expect("the server reads");
        written += BATCH;
        // Wait for the server, so that no client becomes a slow consumer.
        client.sync().expect("the server answers");
        thread::sleep(Duration::from_millis(1));
    }
    written
}

/// Reads all messages up to the end, by writer and number. Those of each writer must be in order.
fn hear_all(mut client: RawClient) -> Vec<(usize, usize)> {
    let mut heard: Vec<(usize, usize)> = Vec::new();
    let mut next = [0; WRITERS];
    loop {
        let message = client.message().expect("a message arrives");
        if message.sid == "2" {
            return heard;
        }
        let (_, writer) = message.subject.rsplit_once('.').expect("a writer");
        let writer: usize = writer.parse().expect("a writer");
        let number: usize = std::str::from_utf8(&message.body)
            .ok()
            .and_then(|body| body.parse().ok())
            .expect("a number");
        assert!(number >= next[writer], "in order: {number} of {writer}");
        next[writer] = number + 1;
        heard.push((writer, number));
    }
}

fn turned_away(mut client: RawClient) {
    client.expect_line("-ERR 'Authorization Violation'");
    client.end().expect("the server closes the connection");
}

/// Several signals may cause one reload. In the end, the last file is in force on every shard.
fn many_signals_at_once(shards: u32) {
    let server = Launch::trunkline(shards).config_line("max_payload: 1000");
    let server = server.start().expect("the server starts");
    let bystanders = Bystanders::start(server.address());
    // Many clients make each reload take longer.
    let _many: Vec<_> = (0..200).map(|_| join(server.address())).collect();
    let pid = i32::try_from(server.pid()).ok().and_then(Pid::from_raw);
    let pid = pid.expect("a process id");
    let mut payload = 100;
    for _ in 0..20 {
        for _ in 0..10 {
            payload += 1;
            server.write_config(&format!("max_payload: {payload}"));
            kill_process(pid, Signal::HUP).expect("the server runs");
        }
        let last = format!("Reloaded: max_payload = {payload}");
        assert!(server.logs_within(&last, TEST_TIMEOUT), "{}", server.log());
    }
    let last = format!("Reloaded: max_payload = {payload}");
    let is_over = || {
        let log = server.log();
        let (_, since) = log.rsplit_once(&last).unwrap_or_default();
        since.contains("Reloaded server configuration")
    };
    assert!(wait_until(TEST_TIMEOUT, is_over), "{}", server.log());
    assert!(!server.reloads().contains(&false), "{}", server.log());
    bystanders.finish();
    for _ in 0..2 * shards {
        let mut client = join(server.address());
        let mut bytes = Vec::new();
        write_publish(&mut bytes, "a", &vec![b'x'; payload]);
        client.send(&bytes).expect("the server reads");
        client.sync().expect("the server answers");
        client
            .send(format!("PUB a {}\r\n", payload + 1).as_bytes())
            .expect("the server reads");
        client.expect_line("-ERR 'Maximum Payload Violation'");
        client.end().expect("the server closes the connection");
    }
}
