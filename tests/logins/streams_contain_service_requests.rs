//! Requests through a service import are messages in the exporting account. So accounts that import
//! these subjects as a stream get them too, whichever shards their clients are on. nats-server
//! delivers them only to clients on other servers of its cluster.

use crate::support::actors::{TEST_TIMEOUT, join_as, knock, subscribe, write_publish};
use crate::support::{Launch, RawClient, Server};
use std::collections::BTreeSet;

on_1_2_and_4_shards!(
    importers_see_requests_that_are_served,
    requests_do_not_return_to_their_account,
    stream_importers_are_not_responders,
    importers_see_responses,
);

const FILE: &str = r#"
accounts {
  SHOP {
    users: [ { user: shop, password: p } ]
    exports: [ { service: "order.*" }, { stream: "order.*" } ]
  }
  HOME {
    users: [ { user: home, password: p } ]
    imports: [ { service: { account: SHOP, subject: "order.*" } } ]
    exports: [ { stream: "in.*" } ]
  }
  BOTH {
    users: [ { user: both, password: p } ]
    imports: [
      { service: { account: SHOP, subject: "order.*" } }
      { stream: { account: SHOP, subject: "order.*" }, prefix: "seen" }
    ]
  }
  BOOKS {
    users: [ { user: books, password: p } ]
    imports: [
      { stream: { account: SHOP, subject: "order.*" }, to: "books.*.order" }
      { stream: { account: HOME, subject: "in.*" } }
    ]
  }
}"#;

fn start(shards: u32) -> Server {
    let launch = Launch::trunkline(shards).config_line(FILE);
    launch.start().expect("the server starts")
}

/// Several clients, so that every shard has some.
fn many(server: &Server, user: &str, subscription: &str) -> Vec<RawClient> {
    let mut clients: Vec<_> = (0..4)
        .map(|_| join_as(server.address(), user, "p"))
        .collect();
    for client in &mut clients {
        subscribe(client, subscription);
    }
    clients
}

fn publish(client: &mut RawClient, subject: &str, payload: &str) {
    let mut words = Vec::new();
    write_publish(&mut words, subject, payload.as_bytes());
    client.send(&words).expect("the server reads");
    client.sync().expect("the server answers");
}

fn expect(client: &mut RawClient, subject: &str, payload: &str) {
    let message = client.message().expect("a message arrives");
    let body = String::from_utf8_lossy(&message.body).into_owned();
    assert_eq!((&*message.subject, &*body), (subject, payload));
}

/// A queue group of the importer has the same name as that of the responders. Each request goes to
/// one member of each.
fn importers_see_requests_that_are_served(shards: u32) {
    const REQUESTS: usize = 40;
    let server = start(shards);
    let mut responders = many(&server, "shop", "order.* workers 1");
    let mut lookers = many(&server, "books", "books.> 2");
    let mut members = many(&server, "books", "books.*.order workers 3");
    let mut requester = join_as(server.address(), "home", "p");
    for number in 0..REQUESTS {
        publish(&mut requester, "order.tea", &number.to_string());
    }
    for looker in &mut lookers {
        for number in 0..REQUESTS {
            expect(looker, "books.tea.order", &number.to_string());
        }
        looker.sync().expect("the server answers");
    }
    for group in [&mut responders, &mut members] {
        let mut shared = BTreeSet::new();
        for member in group {
            // Requests arrive before this answer on the same connection.
            member
                .send(b"SUB end 9\r\nPUB end 0\r\n\r\n")
                .expect("the server reads");
            loop {
                let message = member.message().expect("a message arrives");
                if message.sid == "9" {
                    break;
                }
                assert!(shared.insert(message.body), "one copy for the group");
            }
        }
        assert_eq!(shared.len(), REQUESTS);
    }
}

fn requests_do_not_return_to_their_account(shards: u32) {
    let server = start(shards);
    let mut seen = many(&server, "both", "seen.> 1");
    let mut books = many(&server, "books", "books.> 1");
    let mut asks = join_as(server.address(), "both", "p");
    publish(&mut asks, "order.tea", "ours");
    let mut asks = join_as(server.address(), "home", "p");
    publish(&mut asks, "order.tea", "another's");
    for client in &mut seen {
        expect(client, "seen.order.tea", "another's");
    }
    for client in &mut books {
        expect(client, "books.tea.order", "ours");
        expect(client, "books.tea.order", "another's");
    }
    for client in seen.iter_mut().chain(&mut books) {
        client.sync().expect("the server answers");
    }
}

fn stream_importers_are_not_responders(shards: u32) {
    let server = start(shards);
    let mut books = many(&server, "books", "books.> 1");
    let options = r#""user":"home","pass":"p","headers":true,"no_responders":true"#;
    let mut asks = knock(server.address(), options);
    asks.expect_line("PONG");
    subscribe(&mut asks, "in.* 1");
    asks.send(b"PUB order.tea in.1 2\r\nhi\r\n")
        .expect("the server reads");
    let answer = asks.message().expect("an answer arrives");
    assert!(answer.body.starts_with(b"NATS/1.0 503"), "{answer:?}");
    for client in &mut books {
        expect(client, "books.tea.order", "hi");
    }
}

fn importers_see_responses(shards: u32) {
    let server = start(shards);
    let mut responder = join_as(server.address(), "shop", "p");
    subscribe(&mut responder, "order.* 1");
    let mut books = many(&server, "books", "in.* 1");
    let mut asks = join_as(server.address(), "home", "p");
    asks.patience(TEST_TIMEOUT);
    subscribe(&mut asks, "in.* 1");
    asks.send(b"PUB order.tea in.1 2\r\nhi\r\n")
        .expect("the server reads");
    let request = responder.message().expect("a request");
    publish(&mut responder, &request.reply, "here");
    expect(&mut asks, "in.1", "here");
    for client in &mut books {
        expect(client, "in.1", "here");
    }
}
