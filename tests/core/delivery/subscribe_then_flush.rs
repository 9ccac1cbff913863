//! Once a client has the `PONG` after a `SUB`, a publish on any connection of any shard reaches
//! that subscription (promise 1 of docs/internals/architecture.md). The `PONG` after an `UNSUB`
//! ends it everywhere in the same way.

use crate::support::actors::{QUIET, join};
use crate::support::{Launch, RawClient};
use std::time::Duration;

/// More connections than shards, so that all pairs of shards occur.
const CONNECTIONS: usize = 9;
const ROUNDS: usize = 3_000;

on_1_2_and_4_shards!(
    publish_after_pong_arrives,
    request_finds_inbox,
    publish_after_end_of_subscription_is_not_delivered,
    responders_are_known_everywhere_after_pong,
);

/// Two different connections for each round, in all combinations.
fn pair(clients: &mut [RawClient], round: usize) -> (&mut RawClient, &mut RawClient) {
    let count = clients.len();
    let first = round % count;
    let second = (first + 1 + round / count % (count - 1)) % count;
    let [one, two] = clients
        .get_disjoint_mut([first, second])
        .expect("two different connections");
    (one, two)
}

fn publish_after_pong_arrives(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let mut clients: Vec<_> = (0..CONNECTIONS).map(|_| join(server.address())).collect();
    for round in 0..ROUNDS {
        let (subscriber, publisher) = pair(&mut clients, round);
        // Alternate between patterns and literals, which have different indexes. Subjects are used
        // again after their subscriptions have ended.
        let subject = format!("round.{}", round % 100);
        let pattern = match round % 3 {
            0 => subject.clone(),
            1 => "round.*".to_owned(),
            _ => "round.>".to_owned(),
        };
        subscriber
            .send(format!("SUB {pattern} {round}\r\nPING\r\n").as_bytes())
            .expect("the server reads");
        subscriber.expect_line("PONG");
        let number = round.to_string();
        publisher
            .send(format!("PUB {subject} {}\r\n{number}\r\n", number.len()).as_bytes())
            .expect("the server reads");
        let message = subscriber.message().expect("what comes after PONG arrives");
        assert_eq!(
            (message.sid, message.body),
            (number.clone(), number.into_bytes())
        );
        subscriber
            .send(format!("UNSUB {round}\r\nPING\r\n").as_bytes())
            .expect("the server reads");
        subscriber.expect_line("PONG");
    }
}

/// The subscription to the inbox and the request are sent together. The answer comes through
/// another shard: from the connection that got the request and, after the requester's `PONG`, from
/// a third one.
fn request_finds_inbox(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let mut clients: Vec<_> = (0..CONNECTIONS).map(|_| join(server.address())).collect();
    let mut service: Vec<_> = (0..CONNECTIONS).map(|_| join(server.address())).collect();
    for (index, responder) in service.iter_mut().enumerate() {
        crate::support::actors::subscribe(responder, &format!("service.{index} 1"));
    }
    for round in 0..ROUNDS {
        let (requester, third) = pair(&mut clients, round);
        let by_third = round % 2 == 1;
        let index = round / 3 % CONNECTIONS;
        let ping = if by_third { "PING\r\n" } else { "" };
        requester
            .send(format!("SUB inbox.{round} {round}\r\n{ping}PUB service.{index} inbox.{round} 1\r\n?\r\n").as_bytes())
            .expect("the server reads");
        if by_third {
            requester.expect_line("PONG");
        }
        let responder = &mut service[index];
        let request = responder.message().expect("the request arrives");
        let answer = format!("PUB {} 1\r\n!\r\n", request.reply);
        let answering = if by_third { third } else { responder };
        answering.send(answer.as_bytes()).expect("the server reads");
        let answer = requester.message().expect("the answer arrives");
        assert_eq!(answer.subject, format!("inbox.{round}"));
        requester
            .send(format!("UNSUB {round}\r\n").as_bytes())
            .expect("the server reads");
    }
}

fn publish_after_end_of_subscription_is_not_delivered(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let mut clients: Vec<_> = (0..CONNECTIONS).map(|_| join(server.address())).collect();
    for round in 0..ROUNDS / 3 {
        let (subscriber, publisher) = pair(&mut clients, round);
        let ask = format!(
            "SUB gone.{} {round}\r\nPING\r\nUNSUB {round}\r\nPING\r\n",
            round % 10
        );
        subscriber.send(ask.as_bytes()).expect("the server reads");
        subscriber.expect_line("PONG");
        subscriber.expect_line("PONG");
        let publish = format!("PUB gone.{} 1\r\nx\r\nPING\r\n", round % 10);
        publisher
            .send(publish.as_bytes())
            .expect("the server reads");
        publisher.expect_line("PONG");
    }
    for client in &mut clients {
        client.sync().expect("the server answers");
        client
            .silence(Duration::from_millis(20))
            .expect("no message comes late");
    }
}

/// The requester's shard decides about "no responders", and must know all responders.
fn responders_are_known_everywhere_after_pong(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let options = r#"{"verbose":false,"headers":true,"no_responders":true}"#;
    let mut clients: Vec<_> = (0..CONNECTIONS).map(|_| server.join(options)).collect();
    for client in &mut clients {
        client.send(b"SUB inbox.> 1\r\n").expect("the server reads");
        client.sync().expect("the server answers");
    }
    let mut responder = RawClient::join(server.address(), QUIET);
    for round in 0..ROUNDS / 3 {
        let requester = &mut clients[round % CONNECTIONS];
        let request = format!("PUB asked.{} inbox.{round} 1\r\n?\r\n", round % 7);
        let ask = format!("SUB asked.{} {round}\r\nPING\r\n", round % 7);
        responder.send(ask.as_bytes()).expect("the server reads");
        responder.expect_line("PONG");
        requester
            .send(request.as_bytes())
            .expect("the server reads");
        assert_eq!(
            responder.message().expect("the request").reply,
            format!("inbox.{round}")
        );
        requester.sync().expect("the server answers");
        responder
            .send(format!("UNSUB {round}\r\nPING\r\n").as_bytes())
            .expect("the server reads");
        responder.expect_line("PONG");
        requester
            .send(request.as_bytes())
            .expect("the server reads");
        let status = requester.message().expect("the status");
        assert!(status.body.starts_with(b"NATS/1.0 503\r\n"), "{status:?}");
    }
}
