//! Rotating a password or adding grants causes no outage, and a reload reports its outcome.

use crate::support::actors::{TEST_TIMEOUT, join_as, knock, subscribe};
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::{Folder, Launch, Server};
use serde_json::json;
use std::fs;

fn start(config: &str) -> Server {
    let launch = Launch::trunkline(2).flags(["-m", "-1"]).config_line(config);
    launch.start().expect("the server starts")
}

/// A server with the user `admin`, and the user `app` with these settings.
fn with_app(store: &Folder, settings: &str) -> String {
    format!(
        "jetstream {{ store_dir: {:?} }}
         authorization {{ users: [ {{ user: admin, password: p }}, {{ user: app, {settings} }} ] }}",
        store.path()
    )
}

fn client_of(server: &Server, user: &str, password: &str) -> ApiClient {
    ApiClient::join(server, &format!(r#","user":"{user}","pass":"{password}""#))
}

/// Returns the exit code and the error output of the broker's command line.
fn run(arguments: &[&str]) -> (Option<i32>, String) {
    let output = Launch::trunkline(1).command().args(arguments).output();
    let output = output.expect("the program runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code(), text)
}

#[test]
fn a_user_keeps_its_durable_across_a_rotation() {
    let store = Folder::create().expect("a folder");
    let config = |password: &str| {
        let grants = "permissions: { streams: { S: [consume] } }";
        with_app(&store, &format!("password: {password}, {grants}"))
    };
    let server = start(&config("old"));
    let mut admin = client_of(&server, "admin", "p");
    admin.add_stream("S", r#""subjects":["s"]"#);
    let mut old = client_of(&server, "app", "old");
    old.add_consumer("S", "work", r#""ack_policy":"explicit""#);
    let mut assert_works = |worker: &mut ApiClient| {
        admin.store("s", b"job");
        let job = worker.fetch("S", "work", 1, TEST_TIMEOUT).remove(0);
        worker.ack(&job, "+ACK");
    };

    assert_eq!(server.reload(&config("[new, old]")), Ok(true));
    let mut new = client_of(&server, "app", "new");
    assert_works(&mut old);
    assert_works(&mut new);

    assert_eq!(server.reload(&config("new")), Ok(true));
    assert_works(&mut new);
    old.raw.expect_line("-ERR 'Authorization Violation'");
    let mut late = knock(server.address(), r#""user":"app","pass":"old""#);
    late.expect_line("-ERR 'Authorization Violation'");
}

#[test]
fn a_single_user_rotates_its_password() {
    let config = |password: &str| format!("authorization {{ user: app, password: {password} }}");
    let server = start(&config("old"));
    let mut old = join_as(server.address(), "app", "old");

    assert_eq!(server.reload(&config("[new, old]")), Ok(true));
    let mut new = join_as(server.address(), "app", "new");
    old.sync().expect("the old password is still valid");

    assert_eq!(server.reload(&config("new")), Ok(true));
    old.expect_line("-ERR 'Authorization Violation'");
    new.sync().expect("the client stays");
}

#[test]
fn a_removed_hash_receives_nothing_once_the_reload_is_reported() {
    let config = |password: &str, cost| {
        let hash = bcrypt::hash(password, cost).expect("a hash");
        format!(
            "authorization {{ users: [ {{ user: admin, password: p }}, {{ user: app, password: '{hash}' }} ] }}"
        )
    };
    let server = start(&config("old", 4));
    let mut admin = join_as(server.address(), "admin", "p");
    let mut old = join_as(server.address(), "app", "old");
    subscribe(&mut old, "news 1");

    assert_eq!(server.reload(&config("new", 9)), Ok(true));
    admin.send(b"PUB news 0\r\n\r\n").expect("the server reads");
    old.expect_line("-ERR 'Authorization Violation'");
}

#[test]
fn routes_accept_each_other_at_every_step_of_a_rotation() {
    let config = |passwords: &str, routes: &str| {
        format!(
            "cluster {{ name: C, listen: '127.0.0.1:-1', routes: [{routes}]
               authorization {{ user: route, password: {passwords}, timeout: 60 }} }}"
        )
    };
    let seed = start(&config("old", ""));
    let url = |password: &str| format!("'nats://route:{password}@{}'", seed.route_port());
    let other = start(&config("old", &url("old")));
    let assert_connected = || {
        let mut subscriber = ApiClient::join(&seed, "");
        let mut publisher = ApiClient::join(&other, "");
        subscriber.listen("s");
        eventually("a message crosses the route", || {
            publisher.send("s", "", &[], b"");
            let message = subscriber.next_within(TEST_TIMEOUT / 100);
            require(message.is_some(), "no message")
        });
    };
    assert_connected();

    for (passwords, sent) in [("[old, new]", "old"), ("[new, old]", "new"), ("new", "new")] {
        assert_eq!(seed.reload(&config(passwords, "")), Ok(true));
        assert_connected();
        assert_eq!(other.reload(&config(passwords, &url(sent))), Ok(true));
        assert_connected();
    }
}

#[test]
fn a_watcher_continues_when_its_user_gets_grants() {
    let store = Folder::create().expect("a folder");
    let server = start(&with_app(&store, "password: p"));
    let mut admin = client_of(&server, "admin", "p");
    admin.add_stream("KV_b", r#""subjects":["$KV.b.>"],"storage":"memory""#);
    let mut watcher = client_of(&server, "app", "p");
    watcher.listen("_INBOX.watch");
    let config = json!({
        "deliver_subject": "_INBOX.watch", "ack_policy": "none", "flow_control": true,
        "idle_heartbeat": 5_000_000_000_u64,
    });
    let request = json!({"stream_name": "KV_b", "config": config});
    watcher.must("CONSUMER.CREATE.KV_b", &request.to_string());

    let grants = "password: p, permissions: { buckets: { b: [read] }, streams: { S: [consume] } }";
    assert_eq!(server.reload(&with_app(&store, grants)), Ok(true));

    let mut flow_control_requests = 0;
    for _ in 0..100 {
        admin.store("$KV.b.key", &vec![0; 100_000]);
        let mut message = watcher.next();
        while message.status().is_some() {
            assert!(!message.reply.is_empty(), "the watcher has stalled");
            watcher.send(&message.reply, "", &[], b"");
            flow_control_requests += 1;
            message = watcher.next();
        }
    }
    assert!(flow_control_requests > 0);
}

#[test]
fn the_reload_command_fails_if_the_server_rejects_the_file() {
    let server = start("authorization { users: [ { user: old, password: p } ] }");
    let users = "authorization { users: [ { user: new, password: p } ] }";
    let signal = format!("reload={}", server.pid());

    server.write_config(&format!("{users}\nserver_name: other"));
    let (code, text) = run(&["--signal", &signal]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("not supported for ServerName"), "{text}");
    join_as(server.address(), "old", "p");

    server.write_config(users);
    assert_eq!(run(&["--signal", &signal]), (Some(0), String::new()));
    let mut removed = knock(server.address(), r#""user":"old","pass":"p""#);
    removed.expect_line("-ERR 'Authorization Violation'");
}

#[test]
fn a_reload_can_be_tested_without_a_server() {
    let folder = Folder::create().expect("a folder");
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        fs::write(&path, text).expect("the folder exists");
        path.to_str().expect("a plain path").to_owned()
    };
    let old = write("old.conf", "max_payload: 100");

    for (config, expected, reason) in [
        ("max_payload: 200", 0, "can be reloaded"),
        ("server_name: other", 3, "not supported for ServerName"),
        ("no_such_option: 1", 1, "unknown field"),
    ] {
        let new = write("new.conf", config);
        let (code, text) = run(&["-t", "-c", &old, "--test_reload", &new]);
        assert_eq!(code, Some(expected), "{text}");
        assert!(text.contains(reason), "{text}");
    }
}

#[test]
fn an_unknown_function_in_a_subject_is_an_error() {
    let folder = Folder::create().expect("a folder");
    let path = folder.path().join("server.conf");
    for config in [
        "leafnodes { remotes: [ { url: 'nats://127.0.0.1:1', deny_exports: [SUBJECT] } ] }",
        "authorization { users: [ { user: a, permissions: { publish: { deny: SUBJECT } } } ] }",
        "accounts { A { exports: [ { stream: SUBJECT } ] } }",
        "mappings { SUBJECT: b }",
    ] {
        let config = config.replace("SUBJECT", r#""a.{{acount-hash()}}""#);
        fs::write(&path, &config).expect("the folder exists");
        let (code, text) = run(&["-t", "-c", path.to_str().expect("a plain path")]);
        assert_eq!(code, Some(1), "{config}");
        assert!(text.contains("{{acount-hash()}}"), "{text}");
    }
}
