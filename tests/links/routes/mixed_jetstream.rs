//! A server without JetStream in a cluster of nats-servers that have it.

use crate::links::mesh::Kind::{self, NatsServer, Trunkline};
use crate::links::mesh::{Config, Mesh, poll, received, say};
use crate::support::Folder;
use crate::support::jetstream::ApiClient;
use crate::support::tokens::{free, token, unlimited};
use nkeys::KeyPair;
use serde_json::json;
use std::net::TcpListener;
use std::time::Duration;

const ACCOUNTS: &str = r#"accounts {
    STORE {
        jetstream: enabled
        users: [{ user: store, password: p }]
        exports: [{ service: "$JS.API.>", response_type: stream }, { service: "$JS.ACK.>" }]
    }
    GUEST {
        users: [{ user: guest, password: p }]
        imports: [
            { service: { account: STORE, subject: "$JS.API.>" } }
            { service: { account: STORE, subject: "$JS.ACK.>" } }
        ]
    }
    PLAIN { users: [{ user: plain, password: p }] }
}"#;
const WITHIN: Duration = Duration::from_secs(30);

/// Two nats-servers with JetStream, then a server without. Also the folder of the stores.
fn cluster(kind: Kind, accounts: &str) -> (Mesh, Folder) {
    let mut mesh = Mesh::default();
    let stores = Folder::create().expect("a folder");
    // A server with JetStream must have a route. The first one's leads to a port that says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let silent = silent.local_addr().map(|address| (address, silent));
    let (address, _silent) = silent.expect("an address");
    let route = format!("routes: [\"nats://{address}\"]");
    for (index, cluster) in [&*route, ""].into_iter().enumerate() {
        let store = stores.path().join(index.to_string());
        let more = &format!("{accounts}\njetstream {{ store_dir: {store:?} }}");
        let login = "";
        mesh.add(
            NatsServer,
            Config {
                cluster,
                more,
                login,
            },
        );
    }
    mesh.add(kind, Config::more(accounts));
    mesh.await_links(4);
    (mesh, stores)
}

/// Repeats a request until it succeeds. The others may have no leader yet. And the answer may come
/// from a server that the request has not passed, before that server knows of the reply subject.
fn create(client: &mut ApiClient, request: &str, config: &str) {
    let inbox = format!("created.{}", request.replace('.', "_"));
    client.listen(&inbox);
    let mut last = None;
    let is_created = poll(|| {
        client.send(
            &format!("$JS.API.{request}"),
            &inbox,
            &[],
            config.as_bytes(),
        );
        last = client.next_within(Duration::from_secs(1));
        let answer = last.as_ref().filter(|answer| answer.status().is_none());
        answer.is_some_and(|answer| answer.json()["error"].is_null())
    });
    assert!(is_created, "{last:?}");
    let unsubscribe = format!("UNSUB {inbox}\r\n");
    client.raw.send(unsubscribe.as_bytes()).expect("it reads");
    // Answers to earlier attempts may be on their way.
    received(&mut client.raw);
}

/// A client of the last server, once the others can place a stream.
fn with_stream(mesh: &Mesh, credentials: &str) -> ApiClient {
    let config = r#"{"name":"S","subjects":["jobs.>"],"allow_direct":true}"#;
    let mut creator = ApiClient::join(&mesh.servers[2], credentials);
    create(&mut creator, "STREAM.CREATE.S", config);
    let mut client = ApiClient::join(&mesh.servers[2], credentials);
    assert!(poll(|| {
        let answer = client.request("jobs.ann@acme", &[], b"job");
        answer.status().is_none()
    }));
    client
}

/// Creates a pull consumer, and fetches and acknowledges the first message with it.
fn expect_pull(client: &mut ApiClient, name: &str) {
    let config = json!({ "durable_name": name, "ack_policy": "explicit" });
    let body = json!({ "stream_name": "S", "config": config }).to_string();
    create(client, &format!("CONSUMER.CREATE.S.{name}"), &body);
    let mut messages = Vec::new();
    assert!(poll(|| {
        messages = client.fetch("S", name, 1, WITHIN);
        !messages.is_empty()
    }));
    assert_eq!(messages[0].subject, "jobs.ann@acme");
    assert!(!messages[0].reply.contains('@'), "{}", messages[0].reply);
    client.ack(&messages[0], "+ACK");
    assert!(poll(
        || client.consumer("S", name)["ack_floor"]["stream_seq"] == 1
    ));
}

fn clients_use_the_streams_of_other_servers(kind: Kind) {
    let (mesh, _stores) = cluster(kind, "");
    let mut client = with_stream(&mesh, "");
    expect_pull(&mut client, "pull");
    let stored = client.request("$JS.API.DIRECT.GET.S", &[], br#"{"seq":1}"#);
    assert_eq!(stored.payload(), b"job");

    // What the member on this server does not take goes on to the member on another one.
    let mut members = [2, 1].map(|index| ApiClient::join(&mesh.servers[index], ""));
    say(&mut members[0].raw, "SUB push q 1\r\nUNSUB 1 1\r\n");
    say(&mut members[1].raw, "SUB push q 1\r\n");
    for _ in 1..40 {
        client.store("jobs.ann@acme", b"job");
    }
    mesh.settle(crate::links::mesh::QUIET);
    let push = r#""deliver_subject":"push","deliver_group":"q","ack_policy":"explicit""#;
    client.add_consumer("S", "push", push);
    let mut messages = Vec::new();
    assert!(poll(|| {
        for member in &mut members {
            let next = || member.next_within(Duration::from_millis(20));
            messages.extend(std::iter::from_fn(next));
        }
        messages.len() >= 40
    }));
    for message in messages {
        assert_eq!(message.subject, "jobs.ann@acme");
        assert!(!message.reply.contains('@'), "{}", message.reply);
    }
}

fn accounts_use_the_streams_of_other_servers(kind: Kind) {
    let (mesh, _stores) = cluster(kind, ACCOUNTS);
    let login = |user: &str| format!(r#","user":"{user}","pass":"p""#);
    let join = |user| ApiClient::join(&mesh.servers[2], &login(user));
    expect_pull(&mut with_stream(&mesh, &login("store")), "own");
    expect_pull(&mut join("guest"), "imported");
    let answer = join("plain").request("$JS.API.INFO", &[], b"");
    assert_eq!(answer.status(), Some(503));
}

#[test]
fn an_account_with_jetstream_in_its_token() {
    let operator = KeyPair::new_operator();
    let [system, account] = [(); 2].map(|()| KeyPair::new_account());
    let mut limits = unlimited();
    limits["disk_storage"] = json!(-1);
    limits["streams"] = json!(-1);
    limits["consumer"] = json!(-1);
    let preloads = [(&system, unlimited()), (&account, limits)].map(|(key, limits)| {
        let token = token(
            &operator,
            key,
            "account",
            json!({ "limits": limits }),
            json!({}),
        );
        format!("{}: {token}\n", key.public_key())
    });
    let config = format!(
        "operator: {}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload {{\n{}}}",
        token(&operator, &operator, "operator", json!({}), json!({})),
        system.public_key(),
        preloads.concat()
    );
    let mut claims = free();
    claims["bearer_token"] = json!(true);
    let user = token(&account, &KeyPair::new_user(), "user", claims, json!({}));
    let (mesh, _stores) = cluster(Trunkline(2), &config);
    expect_pull(
        &mut with_stream(&mesh, &format!(r#","jwt":"{user}""#)),
        "own",
    );
}

#[test]
fn the_global_account_on_trunkline() {
    clients_use_the_streams_of_other_servers(Trunkline(3));
}

#[test]
fn the_global_account_on_nats_server() {
    clients_use_the_streams_of_other_servers(NatsServer);
}

#[test]
fn accounts_on_trunkline() {
    accounts_use_the_streams_of_other_servers(Trunkline(3));
}

#[test]
fn accounts_on_nats_server() {
    accounts_use_the_streams_of_other_servers(NatsServer);
}
