//! Message traces across routes.

use crate::links::mesh::Kind::{NatsServer, Trunkline};
use crate::links::mesh::{Config, Mesh, PAIRS, QUIET, TRIOS, received, say, user};
use crate::support::RawClient;
use crate::support::peer::Peer;
use serde_json::Value;

const ONLY: &str = "Nats-Trace-Dest: trace\r\nNats-Trace-Only: true\r\n";
const DELIVERED: &str = "Nats-Trace-Dest: trace\r\n";

/// `head` is the line of a message without its sizes.
fn with_headers(head: &str, headers: &str) -> String {
    let block = format!("NATS/1.0\r\n{headers}\r\n");
    format!(
        "{head} {} {}\r\n{block}hi\r\n",
        block.len(),
        block.len() + 2
    )
}

fn next_event(client: &mut RawClient) -> Value {
    serde_json::from_slice(&client.message().expect("an event").body).expect("JSON")
}

fn steps<'e>(event: &'e Value, kind: &str) -> Vec<&'e Value> {
    let all = event["events"].as_array().expect("steps").iter();
    all.filter(|step| step["type"] == kind).collect()
}

#[test]
fn each_server_reports_its_part_of_a_trace() {
    for kinds in [TRIOS[0], TRIOS[1], TRIOS[2], TRIOS[4]] {
        let mesh = Mesh::new(&kinds, Config::default());
        let mut tracer = mesh.subscriber(0, QUIET, &["trace"]);
        let mut plain = mesh.subscriber(1, QUIET, &["x"]);
        let mut member = mesh.subscriber(2, QUIET, &["x q"]);
        mesh.settle(QUIET);
        for headers in [ONLY, DELIVERED] {
            say(&mut tracer, &with_headers("HPUB x", headers));
            let mut events = [0, 1, 2].map(|_| next_event(&mut tracer));
            events.sort_by_key(|event| event["server"]["name"].to_string());
            let [origin, others @ ..] = &events;
            assert_eq!(origin["hops"], 2, "{origin}");
            let links = steps(origin, "eg");
            assert!(
                links.len() == 2 && links[0]["hop"] != links[1]["hop"],
                "{origin}"
            );
            for (event, queue) in others.iter().zip([None, Some("q")]) {
                let is_to_it = |link: &&&Value| link["name"] == event["server"]["name"];
                let link = links.iter().find(is_to_it).expect("a step for the server");
                assert!(link["kind"] == 1 && link["hop"].is_string(), "{link}");
                assert_eq!(link["hop"], event["request"]["header"]["Nats-Trace-Hop"][0]);
                let ingress = steps(event, "in")[0];
                let egress = steps(event, "eg");
                assert!(ingress["kind"] == 1 && ingress["name"] == "s0", "{event}");
                assert!(egress.len() == 1 && egress[0]["sub"] == "x", "{event}");
                assert_eq!(egress[0]["queue"].as_str(), queue);
                assert!(event["hops"].is_null());
            }
        }
        for subscriber in [&mut plain, &mut member] {
            let body = subscriber.message().expect("a message").body;
            let body = String::from_utf8_lossy(&body);
            assert!(
                body.ends_with("\r\n\r\nhi") && !body.contains("Only"),
                "{body}"
            );
        }
    }
}

#[test]
fn a_server_without_traces_gets_no_message_that_is_only_traced() {
    for kind in [Trunkline(2), NatsServer] {
        let mesh = Mesh::start(&[kind], |_| Config::default());
        let mut peer = Peer::new(mesh.servers[0].route_port(), "old");
        peer.tell("RS+ $G x\r\n");
        let mut tracer = mesh.subscriber(0, QUIET, &["trace"]);
        for (headers, error) in [(ONLY, "Not delivered"), (DELIVERED, "Message delivered")] {
            say(&mut tracer, &with_headers("HPUB x", headers));
            let event = next_event(&mut tracer);
            let text = steps(&event, "eg")[0]["error"].as_str().expect("an error");
            assert!(
                text.starts_with(error) && text.contains("does not support"),
                "{text}"
            );
        }
        let lines = std::iter::repeat_with(|| peer.line()).take_while(|line| line != "hi");
        let lines = lines.collect::<Vec<_>>().join("\n");
        assert!(
            lines.contains("Trace-Dest") && !lines.contains("Only"),
            "{lines}"
        );
    }
}

#[test]
fn a_destination_that_the_cluster_may_not_import_gets_no_event() {
    let config = Config::cluster("permissions { import: {deny: [secret]} }");
    for kind in [Trunkline(2), NatsServer] {
        let mesh = Mesh::start(&[kind], |_| config);
        let mut watcher = mesh.subscriber(0, QUIET, &[">"]);
        let mut peer = Peer::new(mesh.servers[0].route_port(), "other");
        for destination in ["secret", "$NRG.x", "_GR_.a.b.c.d.e.f.g.h.i.j.k", "trace"] {
            let headers = format!("Nats-Trace-Dest: {destination}\r\n");
            peer.say(&with_headers("HMSG $G x", &headers));
        }
        let subjects = [0, 1].map(|_| watcher.message().expect("a message").subject);
        assert_eq!(subjects, ["x", "trace"], "{kind:?}");
    }
}

#[test]
fn a_destination_that_was_not_checked_is_not_passed_on() {
    let users = r#"
        accounts { A {
          users: [{user: all, password: all},
                  {user: few, password: few, permissions: {publish: {deny: [secret]}}}]
          msg_trace: {dest: sampled}
        } }"#;
    let mesh = Mesh::new(&[Trunkline(2), NatsServer], Config::more(users));
    let mut watcher = mesh.subscriber(1, &user("all"), &["x", "$JS.API.X", "secret"]);
    mesh.settle(&user("all"));
    let mut publisher = mesh.servers[0].join(&user("few"));
    let far = format!(
        "Filler: {}\r\nNats-Trace-Dest: secret\r\n",
        "f".repeat(20_000)
    );
    let behind_context = format!("traceparent: 00-a-b-01\r\n{far}");
    let hidden = "Nats-Trace-Hop: 1\nNats-Trace-Dest: secret\r\nNats-Trace-Dest: trace\r\n";
    for headers in [&*far, &*behind_context, hidden, ""] {
        say(&mut publisher, &with_headers("HPUB x", headers));
    }
    for _ in 0..4 {
        assert_eq!(watcher.message().expect("a message").subject, "x");
    }
    // The server replaces the first of these lines.
    let replaced = hidden.replace("Nats-Trace-Hop", "Nats-Request-Info");
    say(&mut publisher, &with_headers("HPUB $JS.API.X", &replaced));
    assert_eq!(watcher.message().expect("a message").subject, "$JS.API.X");
    // nats-server sends its events in order.
    watcher.subscribe("end");
    say(
        &mut watcher,
        &with_headers("HPUB y", "Nats-Trace-Dest: end\r\n"),
    );
    assert_eq!(watcher.message().expect("an event").subject, "end");
    assert_eq!(received(&mut watcher), []);
}

#[test]
fn a_trace_follows_a_request_into_another_account_on_another_server() {
    let accounts = "accounts {
        A { users: [{user: a, password: a}]
            imports: [{service: {account: B, subject: open}}, {service: {account: B, subject: shut}}] }
        B { users: [{user: b, password: b}]
            exports: [{service: open, allow_trace: true}, {service: shut}] } }";
    for kinds in PAIRS {
        let mesh = Mesh::new(&kinds, Config::more(accounts));
        let mut tracer = mesh.subscriber(0, &user("a"), &["trace"]);
        let mut service = mesh.subscriber(1, &user("b"), &["open", "shut", "trace"]);
        mesh.settle(&user("b"));
        for (subject, servers) in [("shut", &["s0"][..]), ("open", &["s0", "s1"])] {
            say(
                &mut tracer,
                &with_headers(&format!("HPUB {subject}"), DELIVERED),
            );
            assert_eq!(service.message().expect("the request").subject, subject);
            let events = servers.iter().map(|_| next_event(&mut tracer));
            let mut names: Vec<_> = events.map(|one| one["server"]["name"].clone()).collect();
            names.sort_by_key(Value::to_string);
            assert_eq!(names, servers, "{kinds:?}");
        }
        mesh.settle(&user("b"));
        assert_eq!([received(&mut tracer), received(&mut service)], [[], []]);
    }
}
