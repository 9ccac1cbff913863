//! A user with a narrowed grant reads only its own keys and subjects through the HTTP gateway.

use super::realm::WITHIN;
use crate::support::jetstream::StoringServer;
use crate::support::websocket::response;
use crate::support::{Launch, RawClient, http};
use data_encoding::BASE64;
use serde_json::{Value, json};

const CONFIG: &str = r#"
    http_gateway { listen: "127.0.0.1:-1", no_tls: true }
    authorization { timeout: 60, users: [
      { user: admin, password: p }
      { user: ann, password: p, permissions {
          streams { LOGS: { read: "logs.{{name}}.>" } }
          buckets { direct: { read: "{{name}}.>" }, plain: { read: "{{name}}.>" } }
      } }
    ] }"#;

/// A replay sends a comment every few seconds, so a read alone would never give up.
const LINES_PER_EVENT_MAX: usize = 24;

fn start() -> StoringServer {
    StoringServer::start(Launch::trunkline(2).config_line(CONFIG))
}

/// The head of the response, and the connection with its body. `more` are lines of headers.
fn open(server: &StoringServer, user: &str, path: &str, more: &str) -> (http::Reply, RawClient) {
    let mut raw = RawClient::connect(server.server().gateway()).expect("a connection");
    let login = BASE64.encode(format!("{user}:p").as_bytes());
    let joint = if path.contains('?') { '&' } else { '?' };
    let method = if path.starts_with("request/") {
        "POST"
    } else {
        "GET"
    };
    let head = format!(
        "{method} /v1/{path}{joint}timeout=60s HTTP/1.0\r\nHost: localhost\r\n\
         Authorization: Basic {login}\r\n{more}\r\n"
    );
    raw.send(head.as_bytes()).expect("the server reads");
    let head = response(raw.patience(WITHIN)).expect("a response");
    (http::parse(head.as_bytes()).expect("a response"), raw)
}

/// The status and the body of a response that is no stream of events.
fn get(server: &StoringServer, user: &str, path: &str, more: &str) -> (u16, String) {
    let (head, mut raw) = open(server, user, path, more);
    let length = head.header("content-length").and_then(|it| it.parse().ok());
    let length = length.unwrap_or_else(|| panic!("{path} has no length: {head:?}"));
    let body = raw.exactly(length).expect("a body");
    (head.status, String::from_utf8_lossy(&body).into_owned())
}

#[track_caller]
fn assert_forbidden(server: &StoringServer, path: &str, more: &str) {
    let (status, body) = get(server, "ann", path, more);
    assert_eq!(status, 403, "{path}: {body}");
    assert!(body.contains("permissions violation"), "{path}: {body}");
}

/// The subject of the next event of a replay.
fn next_subject(events: &mut RawClient) -> Value {
    let event = (0..LINES_PER_EVENT_MAX).find_map(|_| {
        let line = events.line().expect("the replay goes on");
        serde_json::from_slice::<Value>(line.strip_prefix(b"data: ")?).ok()
    });
    event.expect("an event")["subject"].take()
}

#[test]
fn a_narrowed_reader_gets_and_lists_its_own_keys() {
    let server = start();
    let mut admin = server.client_of("admin");
    // Without direct gets, the gateway makes another request.
    for (bucket, is_direct) in [("direct", true), ("plain", false), ("closed", true)] {
        let fields = format!(r#""subjects":["$KV.{bucket}.>"],"allow_direct":{is_direct}"#);
        admin.add_stream(&format!("KV_{bucket}"), &fields);
        for owner in ["ann", "bob"] {
            let stored = admin.store(&format!("$KV.{bucket}.{owner}.pin"), owner.as_bytes());
            assert!(stored["error"].is_null(), "{stored}");
        }
    }
    for bucket in ["direct", "plain"] {
        let read = |user: &str, rest: &str| get(&server, user, &format!("kv/{bucket}{rest}"), "");
        assert_eq!(read("ann", "/ann.pin"), (200, "ann".to_owned()));
        assert_eq!(read("admin", "/bob.pin"), (200, "bob".to_owned()));
        assert_eq!(read("ann", "/ann.absent").0, 404);
        let keys = format!("{}\n", json!({"keys": ["ann.pin"]}));
        assert_eq!(read("ann", "?filter=ann.%3E"), (200, keys));
        // The status does not tell whether another user's key exists.
        for rest in [
            "/bob.pin",
            "/bob.absent",
            "",
            "?filter=*.pin",
            "?filter=bob.%3E",
        ] {
            assert_forbidden(&server, &format!("kv/{bucket}{rest}"), "");
        }
    }
    for path in [
        "kv/closed/ann.pin",
        "kv/closed?filter=ann.%3E",
        "request/$JS.API.DIRECT.GET.KV_closed.$KV.closed.ann.pin",
    ] {
        assert_forbidden(&server, path, "");
    }
}

#[test]
fn a_narrowed_reader_replays_its_own_subjects() {
    let server = start();
    let mut admin = server.client_of("admin");
    admin.add_stream("LOGS", r#""subjects":["logs.>"]"#);
    admin.add_stream("PAY", r#""subjects":["pay.>"]"#);
    admin.add_stream("KV_direct", r#""subjects":["$KV.direct.>"]"#);
    let mut store = |subjects: [&str; 2]| {
        for subject in subjects {
            let stored = admin.store(subject, b"x");
            assert!(stored["error"].is_null(), "{stored}");
        }
    };
    store(["logs.bob.1", "logs.ann.1"]);
    let (head, mut events) = open(&server, "ann", "replay/LOGS?filter=logs.ann.%3E", "");
    assert_eq!(head.status, 200);
    assert_eq!(next_subject(&mut events), "logs.ann.1");
    store(["logs.bob.2", "logs.ann.2"]);
    assert_eq!(next_subject(&mut events), "logs.ann.2");

    for path in [
        "replay/LOGS",
        "replay/LOGS?from=new",
        "replay/LOGS?filter=logs.%3E",
        "replay/LOGS?filter=logs.*.1",
        "replay/LOGS?filter=logs.bob.1",
        "replay/PAY?filter=logs.ann.%3E",
        "replay/KV_direct",
    ] {
        for more in ["", "Last-Event-ID: 0\r\n"] {
            assert_forbidden(&server, path, more);
        }
    }
    let (head, mut events) = open(&server, "admin", "replay/LOGS", "");
    assert_eq!(head.status, 200);
    assert_eq!(next_subject(&mut events), "logs.bob.1");
}
