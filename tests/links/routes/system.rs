//! What the system accounts of the servers tell each other.

use crate::links::mesh::Kind::{NatsServer, Trunkline};
use crate::links::mesh::{CLOCKS_APART, Config, LONG, Mesh, PAIRS, TRIOS, page, poll, say, user};
use crate::support::{RawClient, Server};
use serde_json::Value;

const ACCOUNTS: &str = r#"
accounts {
  SYS { users: [{user: sys, password: sys}], exports: [{service: "$SYS.DEBUG.SUBSCRIBERS"}] }
  A {
    users: [{user: a, password: a}]
    imports: [{service: {account: SYS, subject: "$SYS.DEBUG.SUBSCRIBERS"}, to: count}]
  }
  L { users: [{user: l, password: l}], limits: {max_connections: 2} }
}
system_account: SYS
"#;

/// A client of the account with the limit, if the server takes it.
fn try_join(server: &Server) -> Option<RawClient> {
    let mut client = server.connect();
    client.line().expect("the greeting");
    say(&mut client, &format!("CONNECT {}\r\n", user("l")));
    client.sync().is_ok().then_some(client)
}

/// Waits until the server takes a client of the account with the limit.
fn join_soon(server: &Server) -> RawClient {
    let mut client = None;
    let has_joined = poll(|| {
        client = try_join(server);
        client.is_some()
    });
    assert!(has_joined, "the account stays full");
    client.expect("it has joined")
}

fn is_closed_for_the_limit(client: &mut RawClient) -> bool {
    client.patience(LONG);
    let mut lines = std::iter::from_fn(|| client.line().ok());
    lines.any(|line| line.starts_with(b"-ERR 'maximum account active connections exceeded"))
}

fn json(body: &[u8]) -> Value {
    serde_json::from_slice(body).expect("JSON")
}

/// Waits until a server knows of two subscribers in the account with the limit. It asks only
/// servers whose clients it has counted. A client that tried to join instead could be taken, and
/// push another one out.
fn await_counts(server: &Server) {
    let mut operator = server.join(&user("sys"));
    operator.subscribe("sum");
    let block = "NATS/1.0\r\nNats-Request-Info: {\"acc\":\"L\"}\r\n\r\n";
    let sizes = format!("{} {}", block.len(), block.len() + 1);
    let question = format!("HPUB $SYS.DEBUG.SUBSCRIBERS sum {sizes}\r\n{block}x\r\n");
    let has_counted = poll(|| {
        say(&mut operator, &question);
        operator.message().expect("an answer").body == b"2"
    });
    assert!(has_counted, "the clients of the other server are unknown");
}

#[test]
fn the_limit_of_an_account_holds_for_all_servers_together() {
    for kinds in PAIRS.into_iter().chain(CLOCKS_APART) {
        let mesh = Mesh::new(&kinds, Config::more(ACCOUNTS));
        mesh.settle(&user("sys"));
        let [_stays, leaves] = [0, 1].map(|index| mesh.subscriber(index, &user("l"), &["x"]));
        for server in &mesh.servers {
            await_counts(server);
            assert!(try_join(server).is_none(), "{kinds:?}");
        }
        drop(leaves);
        join_soon(&mesh.servers[0]);
    }
}

#[test]
fn the_clients_of_a_server_that_stops_are_forgotten() {
    for (kinds, signal) in PAIRS.iter().zip(["USR2", "TERM", "TERM", "TERM"]) {
        let mesh = Mesh::new(kinds, Config::more(ACCOUNTS));
        mesh.settle(&user("sys"));
        let _clients = [0, 1].map(|index| mesh.subscriber(index, &user("l"), &["x"]));
        await_counts(&mesh.servers[0]);
        mesh.servers[1].signal(signal).expect("the server runs");
        join_soon(&mesh.servers[0]);
    }
}

#[test]
fn the_clients_of_a_killed_server_are_forgotten() {
    // nats-server forgets them after 150 seconds.
    for other in [Trunkline(1), NatsServer] {
        let mut mesh = Mesh::start(&[other], |_| Config::more(ACCOUNTS));
        let _clients = [0, 0].map(|index| mesh.subscriber(index, &user("l"), &["x"]));
        mesh.add(Trunkline(2), Config::more(ACCOUNTS));
        mesh.await_links(4);
        // The new server asks for the counts: no client of the other one comes or goes.
        await_counts(&mesh.servers[1]);
        assert!(try_join(&mesh.servers[1]).is_none(), "{other:?}");
        mesh.servers[0].signal("KILL").expect("the server runs");
        let _clients = [0, 1].map(|_| join_soon(&mesh.servers[1]));
    }
}

#[test]
fn the_newest_client_above_the_limit_is_closed() {
    for kind in [Trunkline(3), NatsServer] {
        let mesh = Mesh::start(&[kind], |_| Config::more(ACCOUNTS));
        let server = &mesh.servers[0];
        let [mut older, mut newer] = [0, 1].map(|_| join_soon(server));
        let mut operator = server.join(&user("sys"));
        for event in [
            "{",
            r#"{"server":{"id":"X","seq":1},"acc":"unknown","conns":9}"#,
            r#"{"server":{"id":"X","seq":2},"acc":"L","conns":1}"#,
        ] {
            operator.publish("$SYS.SERVER.ACCOUNT.L.CONNS", event.as_bytes());
        }
        assert!(is_closed_for_the_limit(&mut newer), "{kind:?}");
        older.sync().expect("the older client stays");
        assert!(try_join(server).is_none());
        operator.publish("$SYS.SERVER.X.LAMEDUCK", br#"{"id":"X"}"#);
        join_soon(server);
    }
}

#[test]
fn servers_learn_of_each_other_and_sum_their_subscribers() {
    for kinds in [TRIOS[0], TRIOS[1], TRIOS[4]] {
        let mesh = Mesh::new(&kinds, Config::more(ACCOUNTS));
        mesh.settle(&user("sys"));
        let wishes: [&[&str]; 3] = [&["x"], &["x", "x q"], &["*", "x q", "x r", "y.z"]];
        let _clients = [0, 1, 2].map(|index| mesh.subscriber(index, &user("a"), wishes[index]));
        for server in &mesh.servers {
            let mut client = server.join(&user("a"));
            client.subscribe("the.sum");
            for (question, sum) in [("x", "6"), ("x q", "2"), ("y.*", "1")] {
                let is_summed = poll(|| {
                    client.publish("count the.sum", question.as_bytes());
                    client.message().expect("an answer").body == sum.as_bytes()
                });
                assert!(is_summed, "{question} in {kinds:?}");
            }
            let has_all = poll(|| {
                let answer = server.join(&user("sys")).ask("$SYS.REQ.SERVER.PING", "");
                answer["statsz"]["active_servers"] == 3
            });
            assert!(has_all, "{kinds:?}");
        }
    }
}

#[test]
fn a_new_server_is_asked_for_counts_and_gets_them() {
    let mesh = Mesh::start(&[Trunkline(2)], |_| Config::more(ACCOUNTS));
    let mut operator = mesh.subscriber(0, &user("sys"), &[]);
    let _client = join_soon(&mesh.servers[0]);
    operator.subscribe("$SYS.REQ.ACCOUNT.L.CONNS");
    operator.publish("$SYS.SERVER.X.STATSZ", br#"{"server":{"id":"X"}}"#);
    let question = operator.message().expect("a request for counts");
    assert!(question.reply.starts_with("$SYS._INBOX_."));
    let mut watcher = mesh.subscriber(0, &user("sys"), &["$SYS.ACCOUNT.L.SERVER.CONNS"]);
    operator.publish("$SYS.SERVER.Y.STATSZ", br#"{"server":{"id":"Y"}}"#);
    assert_eq!(json(&watcher.message().expect("a count").body)["conns"], 1);
}

#[test]
fn servers_whose_clocks_are_apart_count_each_other() {
    for kinds in CLOCKS_APART {
        let mesh = Mesh::new(&kinds, Config::more(ACCOUNTS));
        mesh.settle(&user("a"));
        let year = |index: usize| {
            let varz = page(&mesh.servers[index], "/varz");
            varz["now"].as_str().expect("a time")[..4].to_owned()
        };
        assert_ne!(year(0), year(1), "the package `faketime` is missing");
        for server in &mesh.servers {
            let has_both = poll(|| {
                let answer = server.join(&user("sys")).ask("$SYS.REQ.SERVER.PING", "");
                answer["statsz"]["active_servers"] == 2
            });
            assert!(has_both, "{kinds:?}");
        }
    }
}
