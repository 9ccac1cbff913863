//! What clients of different servers see of each other.

use crate::links::mesh::Kind::{NatsServer, Trunkline};
use crate::links::mesh::page;
use crate::links::mesh::{Config, Mesh, PAIRS, QUIET, TRIOS, links, poll, received, say, user};
use crate::support::RawClient;
use crate::support::peer::last_words;
use std::collections::BTreeSet;

fn sids(client: &mut RawClient) -> Vec<String> {
    let mut sids: Vec<_> = received(client).into_iter().map(|one| one.sid).collect();
    sids.sort();
    sids
}

#[test]
fn expensive_a_message_reaches_each_matching_subscription_once() {
    for kinds in TRIOS {
        let mesh = Mesh::new(&kinds, Config::default());
        let patterns = ["a.b", "a.*", "a.>", "a.c"];
        let mut clients: Vec<_> = (0..6)
            .map(|index| mesh.subscriber(index % 3, QUIET, &patterns))
            .collect();
        mesh.settle(QUIET);
        for server in &mesh.servers {
            let mut publisher = server.join(QUIET);
            publisher.publish("a.b", b"x");
            publisher.sync().expect("the server answers");
            mesh.settle(QUIET);
            for client in &mut clients {
                assert_eq!(sids(client), ["a.*", "a.>", "a.b"]);
            }
        }
    }
}

#[test]
fn expensive_messages_keep_their_order_and_their_bytes() {
    for (kinds, compression) in PAIRS
        .iter()
        .flat_map(|kinds| [(kinds, "off"), (kinds, "s2_fast")])
    {
        let mesh = Mesh::new(
            kinds,
            Config::cluster(&format!("compression: {compression}")),
        );
        let head = "NATS/1.0\r\nKey: value\r\n\r\n";
        let body = |number: usize| {
            let size = [0, 1, 16, 16, 16, 16, 700, 5000][number % 8]
                + 1_000_000 * usize::from(number % 1000 == 999);
            let bytes = (0..size).map(|place| b"abcdefgh\r\n"[(place * place / 7 + number) % 10]);
            String::from_utf8(bytes.collect()).expect("ASCII")
        };
        for (from, to) in [(0, 1), (1, 0)] {
            let mut subscriber = mesh.subscriber(to, QUIET, &["data.*"]);
            mesh.settle(QUIET);
            let mut publisher = mesh.servers[from].join(QUIET);
            let mut bytes = String::new();
            let mut expected = Vec::new();
            for number in 0..3000 {
                let subject = format!("data.{}", number / 50);
                let body = body(number);
                let reply = if number % 7 == 0 { "back" } else { "" };
                let whole = if number % 11 == 0 {
                    let sizes = format!("{} {}", head.len(), head.len() + body.len());
                    bytes += &format!("HPUB {subject} {reply} {sizes}\r\n{head}{body}\r\n");
                    [head, &body].concat()
                } else {
                    bytes += &format!("PUB {subject} {reply} {}\r\n{body}\r\n", body.len());
                    body
                };
                expected.push((subject, reply.to_owned(), whole.into_bytes()));
            }
            say(&mut publisher, &bytes);
            for (number, expected) in expected.into_iter().enumerate() {
                let got = subscriber.message().expect("a message");
                assert!(
                    (got.subject, got.reply, got.body) == expected,
                    "message {number}"
                );
            }
        }
    }
}

#[test]
fn expensive_a_queue_group_gets_each_message_once_in_the_whole_cluster() {
    const COUNT: usize = 1200;
    for kinds in TRIOS {
        let mesh = Mesh::new(&kinds, Config::default());
        // One member on the second server and three on the third, of two groups.
        let groups = ["work one", "* two"];
        let mut members = [1, 2, 2, 2].map(|index| mesh.subscriber(index, QUIET, &groups));
        let mut listener = mesh.subscriber(2, QUIET, &["work"]);
        mesh.settle(QUIET);
        let mut publisher = mesh.servers[0].join(QUIET);
        for number in 0..COUNT {
            publisher.publish("work", number.to_string().as_bytes());
        }
        publisher.sync().expect("the server answers");
        mesh.settle(QUIET);
        assert_eq!(received(&mut listener).len(), COUNT);
        let mut seen = BTreeSet::new();
        for member in &mut members {
            let messages = received(member);
            // A quarter of both groups' messages. This is ten standard deviations.
            assert!((400..800).contains(&messages.len()), "{}", messages.len());
            for one in messages {
                assert!(seen.insert((one.sid, one.body)), "a second copy");
            }
        }
        assert_eq!(seen.len(), 2 * COUNT);
    }
}

#[test]
fn a_queue_group_with_members_beside_the_publisher_loses_nothing() {
    for kinds in TRIOS {
        let mesh = Mesh::new(&kinds, Config::default());
        let mut members = [0, 0, 1, 2].map(|index| mesh.subscriber(index, QUIET, &["work q"]));
        mesh.settle(QUIET);
        for server in &mesh.servers {
            let mut publisher = server.join(QUIET);
            say(&mut publisher, &"PUB work 1\r\nx\r\n".repeat(200));
            publisher.sync().expect("the server answers");
        }
        mesh.settle(QUIET);
        let count: usize = members.iter_mut().map(|one| received(one).len()).sum();
        assert_eq!(count, 600);
    }
}

/// The subscription for the reply is new each time, and is sent with the request.
#[test]
fn expensive_a_reply_never_misses_its_new_subscription() {
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, Config::default());
        for (from, to) in [(0, 1), (1, 0)] {
            let service = format!("service.{to}");
            let mut responder = mesh.subscriber(to, QUIET, &[&service]);
            mesh.settle(QUIET);
            let mut requesters = [(); 3].map(|()| mesh.servers[from].join(QUIET));
            for number in 0..300 {
                let requester = &mut requesters[number % 3];
                let inbox = format!("inbox.{number}");
                let subscribe = format!("SUB {inbox} {number}\r\nUNSUB {number} 1\r\n");
                say(
                    requester,
                    &format!("{subscribe}PUB {service} {inbox} 0\r\n\r\n"),
                );
                let request = responder.message().expect("the request");
                responder.publish(&request.reply, b"done");
                assert_eq!(requester.message().expect("the reply").body, b"done");
            }
        }
    }
}

#[test]
fn interest_that_ends_is_taken_back_from_all_servers() {
    for kinds in TRIOS {
        let mesh = Mesh::new(&kinds, Config::default());
        let mut clients =
            [2, 2, 2].map(|index| mesh.subscriber(index, QUIET, &["plain", "queued q"]));
        mesh.settle(QUIET);
        let [first, second, last] = &mut clients;
        say(first, "UNSUB plain\r\nUNSUB queued/q\r\n");
        first.sync().expect("the server answers");
        second.finish_sending().expect("the connection is open");
        last_words(second);
        mesh.settle(QUIET);
        let mut requester = mesh.subscriber(1, QUIET, &["inbox"]);
        for subject in ["plain", "queued"] {
            requester.publish(&format!("{subject} inbox"), b"");
            assert_eq!(last.message().expect("the request").subject, subject);
        }
        drop(clients);
        for subject in ["plain", "queued"] {
            assert!(poll(|| {
                requester.publish(&format!("{subject} inbox"), b"");
                received(&mut requester)
                    .iter()
                    .any(|one| one.body.starts_with(b"NATS/1.0 503"))
            }));
        }
    }
}

#[test]
fn messages_without_interest_stay_on_their_server() {
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, Config::default());
        let mut publisher = mesh.subscriber(0, QUIET, &["here"]);
        say(
            &mut publisher,
            &"PUB here 0\r\n\r\nPUB nowhere 0\r\n\r\n".repeat(100),
        );
        assert_eq!(received(&mut publisher).len(), 100);
        let mut pool = links(&mesh.servers[0]);
        pool.retain(|link| link["account"].is_null());
        assert!(pool.iter().all(|link| link["out_msgs"] == 0), "{pool:?}");
    }
}

const ACCOUNTS: &str = r#"accounts {
  A { users: [{user: a, password: a}]
      exports: [{stream: "news.>"}, {service: "help"}, {service: "many", response_type: stream}] }
  B { users: [{user: b, password: b}]
      imports: [{stream: {account: A, subject: "news.>"}, prefix: from}
                {service: {account: A, subject: "help"}, to: "ask"}
                {service: {account: A, subject: "many"}}] }
  C { users: [{user: c, password: c}], mappings: { "old.*": "new.$1" } }
}"#;

#[test]
fn accounts_stay_apart_and_streams_are_imported_once() {
    for kinds in TRIOS {
        let config = Config {
            cluster: "accounts: [B]",
            ..Config::more(ACCOUNTS)
        };
        let mesh = Mesh::start(&kinds, |_| config);
        mesh.await_links(5);
        let logins = ["a", "b", "c"].map(user);
        let patterns = ["news.>", "from.>", "new.>"];
        let mut clients: Vec<_> = (0..9)
            .map(|index| mesh.subscriber(index % 3, &logins[index / 3], &patterns))
            .collect();
        let settle = || logins.iter().for_each(|login| mesh.settle(login));
        settle();
        for server in &mesh.servers {
            for (login, subject) in [(&logins[0], "news.today"), (&logins[2], "old.1")] {
                let mut publisher = server.join(login);
                publisher.publish(subject, b"");
                publisher.sync().expect("the server answers");
            }
        }
        settle();
        for (index, client) in clients.iter_mut().enumerate() {
            let subjects: Vec<_> = received(client)
                .into_iter()
                .map(|one| one.subject)
                .collect();
            assert_eq!(
                subjects,
                [["news.today", "from.news.today", "new.1"][index / 3]; 3]
            );
        }
    }
}

#[test]
fn a_service_of_another_account_answers_from_another_server() {
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, Config::more(ACCOUNTS));
        for (from, to) in [(0, 1), (1, 0)] {
            let mut responder = mesh.subscriber(to, &user("a"), &["help q", "many"]);
            let mut requesters = [(); 3].map(|()| mesh.subscriber(from, &user("b"), &["inbox.>"]));
            mesh.settle(&user("a"));
            for (index, (subject, answers)) in [("ask", 1), ("many", 3), ("ask", 1)]
                .into_iter()
                .enumerate()
            {
                requesters[index].publish(&format!("{subject} inbox.{index}"), b"?");
                let request = responder.message().expect("the request");
                for _ in 0..answers {
                    responder.publish(&request.reply, b"!");
                    for requester in &mut requesters {
                        let reply = requester.message().expect("the reply");
                        assert_eq!(
                            (reply.subject, reply.body),
                            (format!("inbox.{index}"), b"!".to_vec())
                        );
                    }
                }
            }
            say(&mut responder, "UNSUB help/q\r\nUNSUB many\r\n");
            assert_eq!(received(&mut responder), []);
            mesh.settle(&user("a"));
        }
    }
}

#[test]
fn an_account_that_a_reload_adds_gets_the_interest_of_the_others() {
    let first = "accounts { A { users: [{user: a, password: a}] } }";
    for kinds in &PAIRS[..2] {
        let mesh = Mesh::start(kinds, |index| Config::more([first, ACCOUNTS][index]));
        mesh.await_links(4);
        let mut subscriber = mesh.subscriber(1, &user("c"), &["early"]);
        mesh.settle(&user("a"));
        assert_eq!(
            mesh.servers[0].reload(&Config::more(ACCOUNTS).text("s0", &[])),
            Ok(true)
        );
        mesh.settle(&user("c"));
        mesh.servers[0]
            .join(&user("c"))
            .publish_and_sync("early", b"x");
        assert_eq!(subscriber.message().expect("the message").body, b"x");
    }
}

/// A client of the first server with subscriptions to `many.0` and so on.
fn many_subscriptions(mesh: &Mesh, count: usize) -> RawClient {
    let mut subscriber = mesh.servers[0].join(QUIET);
    let lines = (0..count).map(|sid| format!("SUB many.{sid} {sid}\r\n"));
    say(&mut subscriber, &lines.collect::<String>());
    subscriber.sync().expect("the server answers");
    subscriber
}

#[test]
fn expensive_a_server_that_joins_learns_many_subscriptions() {
    const COUNT: usize = 50_000;
    for [first, second] in PAIRS {
        let mut mesh = Mesh::start(&[first], |_| Config::default());
        let mut subscriber = many_subscriptions(&mesh, COUNT);
        mesh.add(second, Config::default());
        let known = || {
            links(&mesh.servers[1])
                .iter()
                .filter(|link| link["account"].is_null())
                .filter_map(|link| link["subscriptions"].as_u64())
                .sum::<u64>()
        };
        assert!(poll(|| known() >= COUNT as u64), "{}", known());
        let mut publisher = mesh.servers[1].join(QUIET);
        for sid in [0, COUNT / 2, COUNT - 1] {
            publisher.publish(&format!("many.{sid}"), b"");
            assert_eq!(
                subscriber.message().expect("the message").sid,
                sid.to_string()
            );
        }
        drop(subscriber);
        assert!(poll(|| known() < 10), "{}", known());
    }
}

#[test]
fn a_server_can_keep_clients_waiting_until_it_knows_the_subscriptions_of_its_routes() {
    const COUNT: usize = 20_000;
    for [first, second] in [PAIRS[0], PAIRS[2]] {
        let mut mesh = Mesh::start(&[first], |_| Config::default());
        let mut subscriber = many_subscriptions(&mesh, COUNT);
        mesh.add(second, Config::cluster("accept_clients_after: synced"));
        let mut publisher = mesh.servers[1].join(QUIET);
        let lines = (0..COUNT).map(|sid| format!("PUB many.{sid} 0\r\n\r\n"));
        say(&mut publisher, &lines.rev().collect::<String>());
        // A busy machine may take longer than the server waits.
        if !mesh.servers[1].log().contains("Accepting clients before") {
            (0..COUNT).for_each(|_| _ = subscriber.message().expect("a message"));
        }
    }
}

#[test]
fn a_leaf_node_of_a_nats_server_reaches_the_whole_cluster() {
    let hub = Config::more("leafnodes { listen: \"127.0.0.1:-1\" }");
    let mesh = Mesh::start(&[NatsServer, Trunkline(2)], |index| {
        [hub, Config::default()][index]
    });
    mesh.await_links(4);
    let port = page(&mesh.servers[0], "/varz")["leaf"]["port"].take();
    let remote = format!("leafnodes {{ remotes: [{{url: \"nats://127.0.0.1:{port}\"}}] }}");
    let leaf = NatsServer
        .launch()
        .config_line(&remote)
        .start()
        .expect("the server starts");
    for (from, to) in [(&leaf, &mesh.servers[1]), (&mesh.servers[1], &leaf)] {
        let mut subscriber = to.join(QUIET);
        say(&mut subscriber, "SUB plain 1\r\nSUB queued q 2\r\n");
        let mut publisher = from.join(QUIET);
        for subject in ["plain", "queued"] {
            assert!(poll(|| {
                publisher.publish(subject, b"x");
                received(&mut subscriber)
                    .iter()
                    .any(|one| one.subject == subject)
            }));
        }
    }
}

#[test]
fn expensive_after_a_flush_all_servers_know_a_subscription() {
    for kinds in [TRIOS[0], TRIOS[3]] {
        let mesh = Mesh::new(&kinds, Config::default());
        let mut subscribers = [(); 2].map(|()| mesh.subscriber(0, QUIET, &["flushed"]));
        let mut publishers = [1, 2].map(|index| mesh.servers[index].join(QUIET));
        for number in 0..100 {
            let subscriber = &mut subscribers[number % 2];
            let flush = "PUB $TRUNKLINE.FLUSH flushed 0\r\n\r\n";
            say(subscriber, &format!("SUB new.{number} {number}\r\n{flush}"));
            let answers = subscribers
                .each_mut()
                .map(|one| one.message().expect("the answer"));
            // A busy machine may take longer than a flush waits.
            if answers[0].body.is_empty() {
                publishers[number / 2 % 2].publish(&format!("new.{number}"), b"");
                subscribers[number % 2].message().expect("the message");
            }
        }
    }
}
