//! Programs without a NATS client use HTTP, with the same users, permissions and limits.
//! `scripts/web-check` adds curl with HTTP/2, a browser, and generated requests.

use crate::logins::token_logins::{Realm, again};
use crate::support::actors::TEST_TIMEOUT;
use crate::support::http::{self, Reply};
use crate::support::jetstream::ApiClient;
use crate::support::tokens::{free, token};
use crate::support::websocket::response;
use crate::support::{Certificates, Folder, Launch, RawClient, Server, wait_until};
use data_encoding::{BASE64, BASE64URL_NOPAD};
use nkeys::KeyPair;
use serde_json::{Value, json};

on_1_2_and_4_shards!(
    messages_pass_in_both_directions,
    users_have_their_permissions_and_limits,
    keys_have_revisions,
    keys_are_listed_and_streams_replayed
);

const GATEWAY: &str = r#"http_gateway { listen: "127.0.0.1:-1", no_tls: true, allowed_origins: "https://app.example" }"#;
const WITH_HEADERS: &str = r#"{"verbose":false,"headers":true}"#;

/// A connection, and the header lines of all its requests.
struct Http(RawClient, String);

impl Http {
    fn to(server: &Server, headers: &str) -> Http {
        let mut raw = RawClient::connect(server.gateway()).expect("a connection");
        raw.patience(TEST_TIMEOUT);
        Http(
            raw,
            headers.lines().map(|line| format!("{line}\r\n")).collect(),
        )
    }

    fn as_user(server: &Server, pair: &str) -> Http {
        Http::to(
            server,
            &format!("Authorization: Basic {}", BASE64.encode(pair.as_bytes())),
        )
    }

    fn send(&mut self, line: &str, body: &str) {
        let request = format!(
            "{line} HTTP/1.1\r\n{}Content-Length: {}\r\n\r\n{body}",
            self.1,
            body.len()
        );
        self.0.send(request.as_bytes()).expect("the server reads");
    }

    fn reply(&mut self) -> Reply {
        let mut reply =
            http::parse(response(&mut self.0).expect("a response").as_bytes()).expect("HTTP");
        let len = reply
            .header("content-length")
            .map_or(0, |len| len.parse().expect("a number"));
        reply.body = self.0.exactly(len).expect("a body");
        reply
    }

    fn ask(&mut self, line: &str, body: &str) -> Reply {
        self.send(line, body);
        self.reply()
    }

    fn publish(&mut self, subject: &str) -> u16 {
        self.ask(&format!("POST /v1/publish/{subject}"), "").status
    }

    /// The first line of the next event, and its data.
    fn event(&mut self) -> (String, Value) {
        let mut before = String::new();
        loop {
            let line = self.event_line();
            match line.strip_prefix("data: ") {
                Some(data) => return (before, serde_json::from_str(data).expect("JSON")),
                None => before = line,
            }
        }
    }

    fn event_line(&mut self) -> String {
        let bytes = std::iter::repeat_with(|| self.0.exactly(1).expect("an event")[0]);
        String::from_utf8(bytes.take_while(|byte| *byte != b'\n').collect()).expect("UTF-8")
    }
}

fn start(shards: u32, config: &str) -> Server {
    let launch = Launch::trunkline(shards)
        .flags(["-m", "-1", "--auth_timeout", "60s"])
        .config_line(GATEWAY);
    launch
        .config_line(config)
        .start()
        .expect("the server starts")
}

fn varz(server: &Server) -> Value {
    http::get(server.monitor(), "/varz").expect("a page").json()
}

fn messages_pass_in_both_directions(shards: u32) {
    let server = start(shards, "");
    let mut client = server.join(WITH_HEADERS);
    client.subscribe("a.*");
    let mut http = Http::to(
        &server,
        "nats-ttl: 1s\nx-nats-header-trace-id: 7\nCookie: secret",
    );
    assert_eq!(http.ask("POST /v1/publish/a.%C3%A4", "hi").status, 204);
    let message = client.message().expect("a message");
    assert_eq!(message.subject, "a.ä");
    assert_eq!(
        message.body,
        b"NATS/1.0\r\nNats-TTL: 1s\r\nTrace-Id: 7\r\n\r\nhi"
    );

    assert_eq!(http.ask("POST /v1/request/none", "").status, 503);
    assert_eq!(
        http.ask("POST /v1/request/a.slow?timeout=50ms", "").status,
        504
    );
    let late = client.message().expect("a request").reply;
    for (name, status, shown) in [
        ("Set-Cookie", 200, "x-nats-header-set-cookie"),
        ("Nats-Service-Error", 502, "nats-service-error"),
    ] {
        http.send("POST /v1/request/a.b?timeout=5m", "");
        let reply = client.message().expect("a request").reply;
        let block = format!("NATS/1.0\r\n{name}: v\r\n\r\n");
        client.publish(&late, b"late");
        let answer = format!(
            "HPUB {reply} {} {}\r\n{block}ok\r\n",
            block.len(),
            block.len() + 2
        );
        client.send(answer.as_bytes()).expect("the server reads");
        let reply = http.reply();
        assert_eq!(
            (reply.status, reply.header(shown), &*reply.text()),
            (status, Some("v"), "ok")
        );
    }
    assert_eq!(
        varz(&server)["total_connections"],
        2,
        "one session has served all requests"
    );

    let mut events = Http::to(&server, "");
    assert_eq!(
        events
            .ask("GET /v1/subscribe/e.%3E?queue=q", "")
            .header("content-type"),
        Some("text/event-stream")
    );
    client.publish("e.1 back", b"\xff");
    assert_eq!(
        events.event(),
        (
            "id: 1".to_owned(),
            json!({"subject": "e.1", "reply": "back", "data_base64": "/w=="})
        )
    );
    http.ask("POST /v1/publish/e.2", "a\n\nid: 9");
    let headers = json!({"Nats-TTL": ["1s"], "Trace-Id": ["7"]});
    assert_eq!(
        events.event(),
        (
            "id: 2".to_owned(),
            json!({"subject": "e.2", "headers": headers, "data": "a\n\nid: 9"})
        )
    );
    drop((events, http));
    assert!(wait_until(TEST_TIMEOUT, || varz(&server)["connections"] == 1));
}

fn users_have_their_permissions_and_limits(shards: u32) {
    let config = r#"max_payload: 100, max_connections: 4
        accounts { A { limits { max_payload: 50 }, users: [
          { user: ann, password: p, permissions { publish: "a", subscribe: ["a", "_ann.>"] } }
          { user: tcp, password: p, allowed_connection_types: [STANDARD] } ] } }"#;
    let server = start(shards, config);
    assert_eq!(Http::to(&server, "").publish("a"), 401);
    for pair in ["ann:wrong", "tcp:p", "ann"] {
        assert_eq!(Http::as_user(&server, pair).publish("a"), 401, "{pair}");
    }
    let mut ann = Http::as_user(&server, "ann:p");
    for (line, bytes, status) in [
        ("POST /v1/publish/b", 0, 403),
        ("POST /v1/publish/a", 50, 204),
        ("POST /v1/publish/a", 51, 413),
        ("POST /v1/request/a", 0, 403),
        ("POST /v1/request/b?inbox_prefix=_ann", 0, 403),
        ("POST /v1/request/a?inbox_prefix=_ann", 0, 503),
        ("GET /v1/subscribe/b", 0, 403),
        ("POST /v1/publish/a", 0, 204),
    ] {
        assert_eq!(ann.ask(line, &"x".repeat(bytes)).status, status, "{line}");
    }
    // Behind a proxy, the next request on the same connection may be that of another user.
    let own = std::mem::take(&mut ann.1);
    assert_eq!(ann.publish("a"), 401);
    ann.1 = own;

    let subscriber = || {
        let mut http = Http::as_user(&server, "ann:p");
        (http.ask("GET /v1/subscribe/a", "").status, http)
    };
    assert!(wait_until(TEST_TIMEOUT, || varz(&server)["connections"] == 1));
    let mut all = [(); 4].map(|()| subscriber());
    assert_eq!(
        all.each_ref().map(|(status, _)| *status),
        [200, 200, 200, 503]
    );
    assert_eq!(
        server.reload(&format!(
            "{GATEWAY}\n{}",
            config.replace("user: ann", "user: bob")
        )),
        Ok(true)
    );
    assert_eq!(all[0].1.event().0, "event: closed");
    assert_eq!(ann.publish("a"), 401);
}

fn keys_are_listed_and_streams_replayed(shards: u32) {
    let folder = Folder::create().expect("a folder");
    let users = r#"authorization { users: [{user: all, password: p},
        {user: few, password: p, permissions: {publish: "$KV.>"}}] }
        no_auth_user: all"#;
    let server = start(
        shards,
        &format!("jetstream {{ store_dir: {:?} }}\n{users}", folder.path()),
    );
    let mut client = ApiClient::join(&server, "");
    client.add_stream("KV_b", r#""subjects":["$KV.b.>"],"storage":"memory""#);
    let get = |path: &str| Http::to(&server, "").ask(&format!("GET /v1/{path}"), "");
    assert_eq!(get("kv/b").json(), json!({"keys": []}));
    // More than one pull brings.
    for number in 1..=300 {
        client.store(&format!("$KV.b.k{}.{number}", number % 100), b"v");
    }
    client.request("$KV.b.k7.107", &["KV-Operation: DEL"], b"");
    assert_eq!(
        get("kv/b").json()["keys"].as_array().map(Vec::len),
        Some(299)
    );
    assert_eq!(
        get("kv/b?filter=k7.*").json(),
        json!({"keys": ["k7.207", "k7.7"]})
    );
    for (path, status) in [
        ("kv/c", 404),
        ("replay/C", 404),
        ("replay/KV_b?from=0", 400),
        ("replay/a.b", 400),
    ] {
        assert_eq!(get(path).status, status, "{path}");
    }
    for path in ["kv/b", "replay/KV_b"] {
        assert_eq!(
            Http::as_user(&server, "few:p")
                .ask(&format!("GET /v1/{path}"), "")
                .status,
            403
        );
    }

    let replay = |query: &str, headers: &str, sequences: Vec<u64>| {
        let mut http = Http::to(&server, headers);
        assert_eq!(
            http.ask(&format!("GET /v1/replay/KV_b?{query}"), "").status,
            200
        );
        for sequence in sequences {
            let (id, event) = http.event();
            assert_eq!(
                (id, &event["sequence"]),
                (format!("id: {sequence}"), &json!(sequence))
            );
        }
        http
    };
    replay("", "", (1..=301).collect());
    replay("from=8&filter=$KV.b.k7.*", "", vec![107, 207, 301]);
    let mut new = replay("from=new", "", vec![]);
    let id = std::iter::repeat_with(|| new.event_line()).find(|line| line.starts_with("id: "));
    assert_eq!(id.as_deref(), Some("id: 301"));
    drop(new);
    let followers = [
        replay("from=1", "Last-Event-ID: 299", vec![300, 301]),
        replay("from=new", "", vec![]),
    ];
    client.store("$KV.b.late", b"v");
    for mut follower in followers {
        assert_eq!(follower.event().1["subject"], "$KV.b.late");
    }
    assert!(wait_until(
        TEST_TIMEOUT,
        || client.state("KV_b")["consumer_count"] == 0
    ));
}

fn keys_have_revisions(shards: u32) {
    let folder = Folder::create().expect("a folder");
    let server = start(
        shards,
        &format!("jetstream {{ store_dir: {:?} }}", folder.path()),
    );
    for (bucket, is_direct) in [("new", true), ("old", false)] {
        let ask = |method: &str, headers: &str, body: &str| {
            let reply = Http::to(&server, headers)
                .ask(&format!("{method} /v1/kv/{bucket}/a/b.c?timeout=1m"), body);
            format!(
                "{} {} {}",
                reply.status,
                reply.header("etag").unwrap_or("-"),
                reply.text().trim()
            )
        };
        for method in ["GET", "PUT"] {
            assert_eq!(ask(method, "", ""), r#"404 - {"error":"no such bucket"}"#);
        }
        let config = json!({"name": format!("KV_{bucket}"), "subjects": [format!("$KV.{bucket}.>")], "allow_direct": is_direct});
        server.join(WITH_HEADERS).ask(
            &format!("$JS.API.STREAM.CREATE.KV_{bucket}"),
            &config.to_string(),
        );
        for (method, headers, body, expected) in [
            ("GET", "", "", r#"404 - {"error":"no such key"}"#),
            ("PUT", "If-Match: *", "x", "412"),
            (
                "PUT",
                "If-None-Match: *",
                "one",
                r#"200 "1" {"revision":1}"#,
            ),
            ("PUT", "If-None-Match: *", "x", "412"),
            (
                "PUT",
                "If-Match: \"1\"\nNats-Sequence: 99",
                "two",
                "200 \"2\"",
            ),
            ("PUT", "If-Match: \"1\"", "x", "412"),
            ("PUT", "If-Match: soon", "x", "400"),
            ("GET", "", "", "200 \"2\" two"),
            ("DELETE", "If-Match: \"2\"", "", "200 \"3\""),
            ("GET", "", "", "404"),
            ("PUT", "If-None-Match: *", "", "200 \"4\""),
            ("GET", "", "", "200 \"4\" "),
        ] {
            let said = ask(method, headers, body);
            assert!(
                said.starts_with(expected),
                "{method} {bucket} {headers}: {said}"
            );
        }
    }
}

#[test]
fn bad_requests_have_no_effect() {
    let server = start(1, "max_payload: 100");
    let mut witness = server.join(WITH_HEADERS);
    witness.subscribe(">");
    for subject in [
        "",
        "a..b",
        "a.*",
        "a%20b",
        "a%090%0D%0A%0D%0APUB%09b",
        "%FF",
        "a?reply=b",
        &"a".repeat(5000),
    ] {
        assert_eq!(Http::to(&server, "").publish(subject), 400, "{subject}");
    }
    for (line, headers, bytes, status) in [
        ("GET /v1/publish/a", "", 0, 405),
        ("GET /", "", 0, 404),
        ("GET /v1/subscribe/a?queue=a+b", "", 0, 400),
        ("POST /v1/request/a?timeout=301s", "", 0, 400),
        ("PUT /v1/kv/a.b/c", "", 0, 400),
        ("POST /v1/publish/a", "", 101, 413),
        ("POST /v1/publish/a", "Nats-A: b", 100, 413),
        ("POST /v1/publish/a", "Origin: https://evil.example", 0, 403),
        ("POST /v1/publish/a", "Origin: null", 0, 403),
        ("GET /v1/subscribe/a", "Sec-Fetch-Site: cross-site", 0, 403),
        ("POST /v1/publish/a", &"A: b\n".repeat(1001), 0, 431),
    ] {
        assert_eq!(
            Http::to(&server, headers)
                .ask(line, &"x".repeat(bytes))
                .status,
            status,
            "{line} {headers}"
        );
    }
    let reply = Http::to(&server, "Origin: https://app.example")
        .ask("POST /v1/publish/good", &"x".repeat(100));
    assert_eq!(
        reply.header("access-control-allow-origin"),
        Some("https://app.example")
    );
    assert_eq!(witness.message().expect("a message").subject, "good");
}

#[test]
fn a_connection_outlasts_a_rejection_that_comes_before_the_body() {
    let server = start(1, "max_payload: 100");
    let mut http = Http::to(&server, "");
    for (path, bytes, status) in [
        ("/v1/publish/a..b", 5, 400),
        ("/v1/nothing", 5, 404),
        // More than the sockets hold.
        ("/v1/publish/a", 16 << 20, 413),
    ] {
        let body = "x".repeat(bytes);
        let chunked = format!("{bytes:x}\r\n{body}\r\n0\r\n\r\n");
        let head = format!("POST {path} HTTP/1.1\r\nContent-Length: {bytes}\r\n\r\n");
        http.0.send(head.as_bytes()).expect("the server reads");
        assert_eq!(http.reply().status, status, "{path}");
        http.0.send(body.as_bytes()).expect("the server reads on");
        assert_eq!(http.publish("a"), 204, "after {path}");

        let whole = format!("POST {path} HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{chunked}");
        http.0.send(whole.as_bytes()).expect("the server reads");
        assert_eq!(http.reply().status, status, "{path} in chunks");
        assert_eq!(http.publish("a"), 204, "after {path} in chunks");
    }
}

#[test]
fn a_rejection_ends_the_connection_of_a_client_that_may_withhold_its_body() {
    let server = start(1, "max_payload: 100");
    let mut http = Http::to(&server, "");
    let head = "POST /v1/publish/a HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 101\r\n\r\n";
    http.0.send(head.as_bytes()).expect("the server reads");
    let reply = http.reply();
    assert_eq!(
        (reply.status, reply.header("connection")),
        (413, Some("close"))
    );
}

#[test]
fn a_chunked_upload_that_has_waited_for_continue_keeps_its_connection() {
    let server = start(1, "");
    let mut http = Http::to(&server, "");
    let head =
        "POST /v1/publish/a HTTP/1.1\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n";
    http.0.send(head.as_bytes()).expect("the server reads");
    assert_eq!(http.reply().status, 100);
    http.0
        .send(b"1\r\nx\r\n0\r\n\r\n")
        .expect("the server reads");
    assert_eq!(http.reply().status, 204);
    assert_eq!(http.publish("a"), 204);
}

#[test]
fn a_connection_keeps_16_idle_sessions() {
    let server = start(1, "");
    let mut http = Http::to(&server, "");
    for user in 0..20 {
        http.1 = format!("Authorization: Bearer {user}\r\n");
        assert_eq!(http.publish("a"), 204);
    }
    assert!(wait_until(TEST_TIMEOUT, || varz(&server)["connections"] == 16));
}

#[test]
fn expensive_a_quiet_subscription_gets_heartbeats_and_ends_with_lame_duck_mode() {
    let server = start(1, "");
    let mut events = Http::to(&server, "");
    events.ask("GET /v1/subscribe/a", "");
    while events.event_line() != ": heartbeat" {}
    let address = server.gateway();
    server.signal("USR2").expect("a signal");
    assert!(wait_until(TEST_TIMEOUT, || RawClient::connect(address).is_err()));
}

/// Gets a nonce, and returns the header with its signature.
fn signed(server: &Server, user: &KeyPair, who: &str) -> String {
    let reply = Http::to(server, "Authorization: Nkey").ask("POST /v1/publish/a", "");
    let nonce = reply
        .header("www-authenticate")
        .and_then(|text| text.split('"').nth(1))
        .expect("a nonce");
    let signature = BASE64URL_NOPAD.encode(&user.sign(nonce.as_bytes()).expect("a seed"));
    format!("Authorization: Nkey {who}, nonce=\"{nonce}\", sig=\"{signature}\"")
}

#[test]
fn many_shards_have_several_threads_which_share_their_nonces() {
    let user = KeyPair::new_user();
    let who = format!("nkey=\"{}\"", user.public_key());
    let server = start(12, &format!("authorization {{ users: [ {{ {who} }} ] }}"));
    for _ in 0..6 {
        let header = signed(&server, &user, &who);
        assert_eq!(Http::to(&server, &header).publish("a"), 204);
    }

    let tasks = std::fs::read_dir(format!("/proc/{}/task", server.pid())).expect("it runs");
    let names = tasks
        .flatten()
        .flat_map(|task| std::fs::read(task.path().join("comm")));
    assert_eq!(names.filter(|name| name == b"gateway\n").count(), 3);
}

#[test]
fn a_signature_counts_on_one_connection() {
    let user = KeyPair::new_user();
    let who = format!("nkey=\"{}\"", user.public_key());
    let server = start(2, &format!("authorization {{ users: [ {{ {who} }} ] }}"));
    assert_eq!(
        Http::to(&server, &signed(&server, &KeyPair::new_user(), &who)).publish("a"),
        401
    );
    let header = signed(&server, &user, &who);
    let mut own = Http::to(&server, &header);
    assert_eq!([own.publish("a"), own.publish("a")], [204; 2]);
    let mut thief = Http::to(&server, &header);
    let mut statuses = std::iter::repeat_with(|| thief.publish("a"));
    assert!(statuses.by_ref().take(100).all(|status| status == 401));
    assert_eq!(statuses.take(1000).find(|status| *status != 401), Some(429));
}

#[test]
fn tokens_log_in() {
    let bearer = |server: &Server, token: &str| {
        Http::to(server, &format!("Authorization: Bearer {token}")).publish("a")
    };
    let server = start(1, "authorization { token: secret }");
    assert_eq!(
        [bearer(&server, "secret"), bearer(&server, "guess")],
        [204, 401]
    );

    let mut realm = Realm::new();
    let account = KeyPair::new_account();
    let user = KeyPair::new_user();
    realm.add(again(&account), "shop", json!({}), json!({}));
    let server = start(1, &realm.config());
    let with = |is_bearer: bool, source: &str| {
        let mut claims = free();
        claims["bearer_token"] = json!(is_bearer);
        claims["src"] = json!([source]);
        token(&account, &user, "user", claims, json!({}))
    };
    let tokens = [
        with(true, "127.0.0.0/8"),
        with(true, "192.0.2.0/24"),
        with(false, "127.0.0.0/8"),
    ];
    assert_eq!(
        tokens.each_ref().map(|token| bearer(&server, token)),
        [204, 401, 401]
    );
    assert_eq!(
        Http::to(
            &server,
            &signed(&server, &user, &format!("jwt={}", tokens[2]))
        )
        .publish("a"),
        204
    );
}

#[test]
fn certificates_log_in() {
    let certificates = Certificates::create();
    certificates.issue_client("ann", "ann@example.com");
    certificates.issue_client("eve", "eve@example.com");
    let tls = certificates.block("verify_and_map: true, timeout: 60");
    let launch = Launch::trunkline(1)
        .config_line("authorization { users: [ { user: \"ann@example.com\" } ] }");
    let open = launch
        .clone()
        .config_line(&tls)
        .config_line(GATEWAY)
        .start();
    assert!(open.is_err_and(|why| why.contains("by their certificates alone")));
    let server = launch
        .config_line(&format!(
            "http_gateway {{ listen: \"127.0.0.1:-1\", {tls} }}"
        ))
        .start()
        .expect("it starts");
    for (name, status) in [("ann", 204), ("eve", 401)] {
        let mut http = Http::as_user(&server, "ann@example.com:");
        http.0
            .secure(
                &certificates.client_of(rustls::ALL_VERSIONS, Some(name)),
                "localhost",
            )
            .expect("a handshake");
        assert_eq!(http.publish("a"), status);
    }
    assert!(
        http::get_secured(server.gateway(), "/v1/openapi.json", &certificates.client()).is_err()
    );
}
