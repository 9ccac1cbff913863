//! Checks the exact messages that a consumer's clients receive against those of nats-server 2.15.1.

use super::*;

/// A consumer of six messages with the subjects `a b c a b c`, ten bytes each.
struct Client {
    log: Log,
    consumer: Consumer,
    millis: u64,
    outputs: Vec<Output>,
}

impl Client {
    fn new(change: impl FnOnce(&mut ConsumerConfig)) -> Client {
        let mut log = Log::in_memory(1, 7);
        for (letter, time) in "abcabc".chars().zip(1000..) {
            store(&mut log, letter, time);
        }
        let mut config = ConsumerConfig {
            ack_policy: AckPolicy::Explicit,
            ack_wait: Nanos::from_secs(30),
            max_deliver: -1,
            max_waiting: 2,
            ..ConsumerConfig::default()
        };
        change(&mut config);
        let mut consumer = Consumer::new("c", config, &STREAM, &log, moment(0));
        while consumer.prepare(&log) != RunState::Idle {}
        Client {
            log,
            consumer,
            millis: 0,
            outputs: Vec::new(),
        }
    }

    fn pull(&mut self, reply: &str, body: &str) -> Vec<String> {
        let time = moment(self.millis);
        let body = body.as_bytes();
        let reply = reply.as_bytes();
        self.consumer
            .handle_pull_request(body, reply, time, &mut Everything, &mut self.outputs);
        self.heard()
    }

    fn ack(&mut self, sequence: Sequence, body: &str) -> Vec<String> {
        let numbers = DeliveryMetadata {
            deliveries: 1,
            stream_sequence: sequence,
            consumer_sequence: sequence,
            time: 0,
            pending: 0,
        };
        let time = moment(self.millis);
        let outputs = &mut self.outputs;
        self.consumer.ack(
            &numbers,
            body.as_bytes(),
            b"reply",
            time,
            &mut Everything,
            outputs,
        );
        self.consumer.save_progress(&mut self.log, outputs);
        self.heard()
    }

    fn wait(&mut self, millis: u64) -> Vec<String> {
        self.millis += millis;
        self.heard()
    }

    /// Returns what the clients receive now.
    fn heard(&mut self) -> Vec<String> {
        let time = moment(self.millis);
        let outputs = &mut self.outputs;
        while self
            .consumer
            .run(time, &mut self.log, &mut Everything, outputs)
            == RunState::MoreWork
        {}
        let texts = outputs.drain(..).filter_map(|output| match output.action {
            Action::Deliver(delivery) => {
                let line = |(to, numbers): (ReplySubject, DeliveryMetadata)| {
                    let mut subject = Vec::new();
                    numbers.write("S", "c", &mut subject);
                    format!("{} {}", text(&to), text(&subject))
                };
                let lines = delivery.messages(&self.log).into_iter().map(line);
                Some(lines.collect::<Vec<_>>().join("\n"))
            }
            Action::DeadLetter(letter) => Some(format!("{} letter", text(&letter.subject))),
            Action::Status { to, reply, status } => {
                let status = status.to_string();
                let status = status.trim_start_matches("NATS/1.0 ").trim_end();
                let status = status.replace("\r\n", "|").replace("Nats-Pending-", "");
                Some(
                    format!("{} {status} {}", text(&to), text(&reply))
                        .trim_end()
                        .to_owned(),
                )
            }
            Action::ConfirmAck { to } => Some(format!("{} answered", text(&to))),
            Action::RecordLoss(..) => None,
            Action::Event(event) => Some(format!("{event:?}")),
            Action::Release(..) | Action::ReleaseIfMatching(_) => None,
            Action::DeleteInactive => Some("delete".to_owned()),
        });
        let texts: Vec<String> = texts.collect();
        texts
            .iter()
            .flat_map(|text| text.lines())
            .map(str::to_owned)
            .collect()
    }
}

/// An `Interest` in which every subject has a subscriber.
struct Everything;

impl Interest for Everything {
    fn exists(&mut self, _: &[u8]) -> bool {
        true
    }

    fn has_receiver(&mut self, subject: &[u8], _group: &[u8]) -> bool {
        self.exists(subject)
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn store(log: &mut Log, letter: char, time: u64) -> Sequence {
    let subject = letter.to_string();
    log.append(&NewMessage {
        subject: Subject::new(subject.as_bytes()).expect("a subject"),
        headers: b"",
        payload: b"0123456789",
        time,
    })
}

#[test]
fn a_request_without_waiting_ends_behind_the_last_message() {
    let mut client = Client::new(|_| {});
    let heard = client.pull("r", r#"{"batch":10,"no_wait":true}"#);
    assert_eq!(heard.len(), 7);
    assert_eq!(heard[0], "r $JS.ACK.S.c.1.1.1.1000.5");
    assert_eq!(heard[5], "r $JS.ACK.S.c.1.6.6.1005.0");
    assert_eq!(heard[6], "r 404 No Messages");
    assert_eq!(
        client.pull("r", r#"{"batch":1,"no_wait":true}"#),
        ["r 404 No Messages"]
    );
    // With an expiry it waits for one message.
    assert!(
        client
            .pull("r", r#"{"batch":9,"no_wait":true,"expires":500000000}"#)
            .is_empty()
    );
    assert_eq!(
        client.wait(500),
        ["r 408 Request Timeout|Messages: 9|Bytes: 0"]
    );
}

#[test]
fn requests_end_with_what_they_did_not_get() {
    let mut client = Client::new(|_| {});
    let heard = client.pull("r", r#"{"batch":2,"max_bytes":1000}"#);
    // Subject, ack subject and payload: 1 + 24 + 10 bytes each.
    assert_eq!(heard[2..], ["r 409 Batch Completed|Messages: 0|Bytes: 930"]);
    let heard = client.pull("r", r#"{"batch":10,"max_bytes":20}"#);
    assert_eq!(
        heard,
        ["r 409 Message Size Exceeds MaxBytes|Messages: 10|Bytes: 20"]
    );
    // A limit that is met exactly ends the request without a status.
    assert_eq!(client.pull("r", r#"{"batch":10,"max_bytes":35}"#).len(), 1);
    assert_eq!(client.consumer.counts(moment(0)).waiting, 0);
    let heard = client.pull(
        "r",
        r#"{"batch":10,"expires":1000000000,"idle_heartbeat":400000000}"#,
    );
    assert_eq!(heard.len(), 3);
    let heartbeat = "r 100 Idle Heartbeat|Nats-Last-Consumer: 6|Nats-Last-Stream: 6";
    assert_eq!(client.wait(400), [heartbeat]);
    assert_eq!(client.wait(400), [heartbeat]);
    assert_eq!(
        client.wait(200),
        ["r 408 Request Timeout|Messages: 7|Bytes: 0"]
    );
}

#[test]
fn requests_share_messages_in_turn() {
    let mut client = Client::new(|config| config.filter_subject = "d".to_owned());
    assert!(client.pull("one", r#"{"batch":2}"#).is_empty());
    assert!(client.pull("two", r#"{"batch":1}"#).is_empty());
    assert_eq!(client.pull("three", "1"), ["three 409 Exceeded MaxWaiting"]);
    // The client relies on heartbeats, and pulls again when they are missing.
    let patient = r#"{"batch":1,"expires":2000000000,"idle_heartbeat":1000000000}"#;
    assert!(client.pull("three", patient).is_empty());
    for time in 2000..2003 {
        let sequence = store(&mut client.log, 'd', time);
        client.consumer.handle_append(sequence);
    }
    let heard = client.heard();
    let clients = heard
        .iter()
        .map(|heard| heard.split(' ').next().unwrap_or(""));
    assert_eq!(clients.collect::<Vec<_>>(), ["one", "two", "one"]);
}

#[test]
fn a_full_consumer_does_not_end_requests() {
    let mut client = Client::new(|config| config.max_ack_pending = 2);
    assert_eq!(client.pull("r", r#"{"batch":3,"no_wait":true}"#).len(), 2);
    assert_eq!(client.consumer.counts(moment(0)).waiting, 1);
    assert_eq!(
        client.ack(2, ""),
        ["reply answered", "r $JS.ACK.S.c.1.3.3.1002.3"]
    );
}

#[test]
fn acks_are_answered_when_they_are_recorded() {
    let mut client = Client::new(|_| {});
    client.pull("r", "3");
    for (sequence, body, answer) in [
        (1, "", true),
        (1, "", true),
        (0, "", true),
        (4, "", false),
        (u64::MAX, "+TERM", false),
        (2, "+WPI", true),
        (2, "+FOO", true),
        (2, "-NAK 1h", true),
    ] {
        let heard = client.ack(sequence, body);
        let has_answer = heard.iter().any(|heard| heard == "reply answered");
        assert_eq!(has_answer, answer, "{sequence} {body} {heard:?}");
    }
    // The reply subject is for the next message.
    assert_eq!(client.ack(3, "+NXT"), ["reply $JS.ACK.S.c.1.4.4.1003.2"]);
}

#[test]
fn the_ack_floor_is_below_the_first_pending_message() {
    let mut client = Client::new(|config| config.filter_subject = "b".to_owned());
    let floor = |client: &Client| {
        let floor = client.consumer.counts(moment(0)).ack_floor;
        (floor.consumer_sequence, floor.stream_sequence)
    };
    client.pull("r", "2");
    assert_eq!(floor(&client), (0, 0));
    client.ack(2, "");
    assert_eq!(floor(&client), (1, 4));
    client.ack(5, "+TERM why");
    assert_eq!(floor(&client), (2, 5));
}

#[test]
fn messages_are_given_up_after_the_last_delivery() {
    let mut client = Client::new(|config| {
        config.max_deliver = 2;
        config.ack_wait = Nanos::from_millis(300);
    });
    client.pull("r", "1");
    assert!(client.wait(300).is_empty());
    assert_eq!(client.pull("r", "1"), ["r $JS.ACK.S.c.2.1.2.1000.5"]);
    assert_eq!(
        client.wait(300),
        ["MaxDeliveries { sequence: 1, deliveries: 2 }"]
    );
    let counts = client.consumer.counts(moment(client.millis));
    assert_eq!((counts.ack_pending, counts.redelivered), (0, 1));
    assert!(client.consumer.needs(1));
    client.ack(1, "");
    assert!(!client.consumer.needs(1));
}

#[test]
fn push_consumers_ask_for_answers_and_send_heartbeats() {
    let mut client = Client::new(|config| {
        config.deliver_subject = "to".to_owned();
        config.flow_control = true;
        config.idle_heartbeat = Nanos::from_secs(1);
        config.headers_only = true;
    });
    assert_eq!(client.pull("r", "1"), ["r 409 Consumer is push based"]);
    assert!(client.wait(2000).is_empty());
    client.consumer.set_listening(true, moment(client.millis));
    assert_eq!(client.heard().len(), 6);
    let heartbeat = "to 100 Idle Heartbeat|Nats-Last-Consumer: 6|Nats-Last-Stream: 6";
    assert_eq!(client.wait(1000), [heartbeat]);
    for time in 0..20_000 {
        let sequence = client.log.append(&NewMessage {
            subject: Subject::new(b"a").expect("a subject"),
            headers: &[b'x'; 100],
            payload: b"",
            time,
        });
        client.consumer.handle_append(sequence);
    }
    let heard = client.heard();
    let question = heard.iter().find(|heard| heard.contains("FlowControl"));
    assert_eq!(
        question.map(String::as_str),
        Some("to 100 FlowControl Request $JS.FC.S.c.0")
    );
    assert!(heard.len() < 20_000, "the window is smaller");
    let stalled = client.wait(1000);
    assert!(
        stalled[0].ends_with("|Nats-Consumer-Stalled: $JS.FC.S.c.0"),
        "{stalled:?}"
    );
    let time = moment(client.millis);
    client
        .consumer
        .handle_flow_control_response(b"1", None, time, &mut client.outputs);
    assert!(client.heard().is_empty());
    client
        .consumer
        .handle_flow_control_response(b"0", None, time, &mut client.outputs);
    assert!(!client.heard().is_empty());
}

#[test]
fn a_replay_keeps_the_pauses() {
    let second = 1_000_000_000;
    let mut client = Client::new(|config| config.replay_policy = ReplayPolicy::Original);
    client.log = Log::in_memory(1, 7);
    for (letter, time) in [('a', 0), ('b', second / 2), ('c', 2 * second)] {
        store(&mut client.log, letter, time);
    }
    let config = client.consumer.config().clone();
    client.consumer = Consumer::new("c", config, &STREAM, &client.log, moment(0));
    assert_eq!(client.pull("r", "9").len(), 1);
    client
        .consumer
        .save_progress(&mut client.log, &mut client.outputs);
    assert_eq!(client.consumer.next_deadline(), moment(500).now);
    assert_eq!((client.wait(499).len(), client.wait(1).len()), (0, 1));
    assert_eq!((client.wait(1499).len(), client.wait(1).len()), (0, 1));
    // Newer messages are delivered immediately.
    let sequence = store(&mut client.log, 'd', 9 * second);
    client.consumer.handle_append(sequence);
    assert_eq!(client.heard().len(), 1);
}

#[test]
fn a_pause_stops_deliveries_only() {
    let mut client =
        Client::new(|config| config.pause_until = Some(Time::from_nanos(1_000_000_000).into()));
    assert!(client.pull("r", "1").is_empty());
    let counts = client.consumer.counts(moment(400));
    assert_eq!(counts.pause_remaining, Some(Duration::from_millis(600)));
    assert_eq!(client.wait(1000), ["Resumed", "r $JS.ACK.S.c.1.1.1.1000.5"]);
}

#[test]
fn unused_consumers_end() {
    let threshold = |config: &mut ConsumerConfig| config.inactive_threshold = Nanos::from_secs(5);
    let mut client = Client::new(threshold);
    assert!(client.wait(5000).is_empty());
    assert_eq!(client.wait(1000), ["delete"]);
    // A client may still be processing its message.
    let mut client = Client::new(threshold);
    client.pull("r", "1");
    assert!(client.wait(29_000).is_empty());
    assert!(client.wait(5_000).is_empty());
    // The ack wait has expired, but the next request would get the message.
    assert_eq!(client.wait(3000), ["delete"]);
}

#[test]
fn only_many_overdue_letters_hold_their_messages_for_long() {
    let mut client = Client::new(|config| {
        config.max_deliver = 1;
        config.metadata = serde_json::from_str(r#"{"trunkline.dead_letter_subject":"d"}"#)
            .expect("valid metadata");
    });
    // The next leader is unaware of the dead letter, and waits until this time.
    let is_held_until = |client: &Client, seconds: i64| {
        let entry = client
            .consumer
            .progress
            .pending()
            .get(1)
            .expect("it is pending");
        entry.timer == pending::Timer::Until(seconds * 1_000_000_000)
    };
    client.pull("r", "1");
    assert!(client.ack(1, "-NAK").contains(&"d letter".to_owned()));
    client.consumer.handle_undelivered(b"r", 1, MonoTime::ZERO);
    client.pull("s", "1");
    assert!(is_held_until(&client, 5));
    client.ack(1, "+TERM");
    assert!(is_held_until(&client, 5));
    client.wait(5000);
    assert!(is_held_until(&client, 10));
    for time in 2000..2300 {
        let sequence = store(&mut client.log, 'a', time);
        client.consumer.handle_append(sequence);
    }
    client.pull("t", "300");
    (2..=301).for_each(|sequence| drop(client.ack(sequence, "+TERM")));
    client.wait(5000);
    assert!(is_held_until(&client, 20));
}

#[test]
fn letters_that_are_overdue_one_after_another_double_their_wait_once() {
    let mut client = Client::new(|config| {
        config.max_deliver = 1;
        config.metadata = serde_json::from_str(r#"{"trunkline.dead_letter_subject":"d"}"#)
            .expect("valid metadata");
    });
    // This payload takes 6 s on a slow link.
    let payload = vec![0; 100_000];
    let large = client.log.append(&NewMessage {
        subject: Subject::new(b"a").expect("a subject"),
        headers: b"",
        payload: &payload,
        time: 2000,
    });
    client.consumer.handle_append(large);
    client.pull("r", "7");
    let letters = |heard: Vec<String>| heard.iter().filter(|it| *it == "d letter").count();
    assert_eq!(letters(client.ack(large, "+TERM")), 1);
    client.wait(100);
    assert_eq!(letters(client.ack(1, "+TERM")), 1);
    // Each letter is resent after 2 s, then after 4 s, and then after the link's transfer time.
    for seconds in [2, 4, 6] {
        assert_eq!(letters(client.wait(seconds * 1000 - 101)), 0);
        assert_eq!(letters(client.wait(1)), 1, "the first after {seconds} s");
        assert_eq!(letters(client.wait(100)), 1, "the second after {seconds} s");
    }
}
