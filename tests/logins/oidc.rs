//! Tokens of OpenID Connect log in by the rules of the configuration, with keys that rotate.

use super::doors::Outcome::{Denied, Published, Rejected};
use super::doors::{House, SUBJECT, TlsOptions, Visitor};
use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::Node;
use crate::mqtt::device::Hello;
use crate::support::cluster::{eventually, require};
use crate::support::{Certificates, Folder, Launch, RawClient};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use data_encoding::BASE64URL_NOPAD;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(super) const ACCEPTED: &str = "PONG";
pub(super) const REJECTED: &str = "-ERR 'Authorization Violation'";

pub(super) struct Key {
    id: &'static str,
    pair: EcdsaKeyPair,
}

/// Serves discovery and keys on loopback, until the test ends.
struct Provider {
    issuer: String,
    served: Arc<Mutex<Served>>,
}

#[derive(Default)]
struct Served {
    /// `None` while it is away.
    keys: Option<Value>,
    fetches: usize,
}

impl Key {
    pub(super) fn new(id: &'static str) -> Key {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key");
        Key { id, pair }
    }

    pub(super) fn set(&self) -> Value {
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|it| BASE64URL_NOPAD.encode(it));
        json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": self.id, "x": x, "y": y}]})
    }

    /// A valid token of `ann`, with these other claims.
    pub(super) fn token(&self, issuer: &str, changes: &Value) -> String {
        self.token_with(
            &json!({"alg": "ES256", "kid": self.id}).to_string(),
            issuer,
            changes,
        )
    }

    fn token_with(&self, header: &str, issuer: &str, changes: &Value) -> String {
        let mut claims = json!({"iss": issuer, "aud": ["nats"], "sub": "ann", "exp": now() + 600, "groups": ["dev"]});
        for (name, value) in changes.as_object().into_iter().flatten() {
            claims[name] = value.clone();
        }
        let signed = [header, &claims.to_string()]
            .map(|part| BASE64URL_NOPAD.encode(part.as_bytes()))
            .join(".");
        let signature = self.pair.sign(&SystemRandom::new(), signed.as_bytes());
        format!(
            "{signed}.{}",
            BASE64URL_NOPAD.encode(signature.expect("it signs").as_ref())
        )
    }
}

impl Provider {
    fn start(keys: Option<Value>) -> Provider {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let issuer = format!("http://{}", listener.local_addr().expect("an address"));
        let served = Arc::new(Mutex::new(Served { keys, fetches: 0 }));
        let discovery = json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")});
        let shared = Arc::clone(&served);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                let mut served = shared.lock().expect("no panic");
                let wants_keys = head.first().is_some_and(|line| line.contains("/keys"));
                served.fetches += usize::from(wants_keys);
                if let Some(keys) = &served.keys {
                    let body = if wants_keys { keys } else { &discovery };
                    let _ = write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
                }
            }
        });
        Provider { issuer, served }
    }

    fn serve(&self, keys: Option<Value>) {
        self.served.lock().expect("no panic").keys = keys;
    }
}

fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("a date")
        .as_secs()
}

/// `more` is in the issuer, and `rules` come before that for the group `dev`.
fn config(issuer: &str, more: &str, rules: &str) -> String {
    format!(
        r#"accounts {{ A {{ users: [{{ user: admin, password: p }}] }} }}
        authorization {{ timeout: 60, oidc: [{{
          issuer: "{issuer}", audience: nats, algorithms: [ES256]
          {more}
          rules: [
            {rules}
            {{ claims {{ groups: dev }}, account: A, permissions {{ publish: ["{SUBJECT}", "own.{{{{name}}}}.>"] }} }}
          ]
        }}] }}
        "#
    )
}

/// A client, and the answer to its login.
pub(super) fn knock(node: &Node, token: &str) -> (RawClient, String) {
    let mut client = node.server().connect();
    client
        .patience(Duration::from_secs(60))
        .line()
        .expect("INFO");
    let connect = json!({"verbose": false, "auth_token": token});
    client
        .send(format!("CONNECT {connect}\r\nPING\r\n").as_bytes())
        .expect("the server reads");
    let line = client.line().expect("an answer");
    (client, String::from_utf8_lossy(&line).trim_end().to_owned())
}

#[test]
fn tokens_count_on_every_listener() {
    let key = Key::new("1");
    let certificates = Certificates::create();
    let Provider { issuer, .. } = Provider::start(Some(key.set()));
    let rule = "{ claims { groups: guests }, account: A, permissions { streams { S: read } } }";
    let config = config(&issuer, "", rule);
    let house = House::start(
        &Launch::trunkline(2),
        &certificates,
        TlsOptions::all(""),
        &config,
    );
    let long = json!({"padding": "x".repeat(6000)});
    for (token, expected) in [
        (key.token(&issuer, &long), Published),
        (key.token(&issuer, &json!({"groups": "guests"})), Denied),
        (Key::new("1").token(&issuer, &long), Rejected),
    ] {
        let visitors = [
            json!({"auth_token": token}),
            json!({"user": "any", "pass": token}),
        ];
        for says in visitors {
            house.expect(&format!("{expected:?}"), &Visitor::saying(says), expected);
        }
    }
    house.expect("no token", &Visitor::default(), Rejected);
}

#[test]
fn a_device_gives_its_token_as_its_password() {
    let key = Key::new("1");
    let folder = Folder::create().expect("a folder");
    let path = folder.path().join("keys.json");
    std::fs::write(&path, key.set().to_string()).expect("a file");
    let config = config("kubernetes", &format!("keys_file: {path:?}"), "")
        .replace("A {", "A { jetstream: enabled,");
    let node = Node::start(
        Trunkline(2),
        "one",
        &(config + "jetstream { @store }, mqtt { @mqtt, js_api_timeout: 60s }"),
    );
    let hello = |key: &Key| Hello::clean("d").login("d", &key.token("kubernetes", &Value::Null));
    hello(&key).at(&node).ping();
    assert!(hello(&Key::new("1")).try_at(&node).is_err());
}

#[test]
fn only_a_valid_token_that_fits_a_rule_logs_in() {
    let key = Key::new("1");
    let Provider { issuer, .. } = Provider::start(Some(key.set()));
    let node = Node::start(Trunkline(2), "one", &config(&issuer, "", ""));
    for changes in [
        json!({"aud": "other"}),
        json!({"aud": null}),
        json!({"iss": "http://127.0.0.1"}),
        json!({"exp": now() - 1}),
        json!({"exp": null}),
        json!({"nbf": now() + 500}),
        json!({"groups": ["developers"]}),
        json!({"sub": ""}),
        json!({"sub": "admin"}),
    ] {
        assert_eq!(
            knock(&node, &key.token(&issuer, &changes)).1,
            REJECTED,
            "{changes}"
        );
    }
    let valid = key.token(&issuer, &Value::Null);
    let claims = valid.split('.').nth(1).expect("three parts");
    for algorithm in ["none", "HS256"] {
        let header = BASE64URL_NOPAD.encode(json!({"alg": algorithm}).to_string().as_bytes());
        assert_eq!(knock(&node, &format!("{header}.{claims}.")).1, REJECTED);
    }
    assert_eq!(knock(&node, &valid).1, ACCEPTED);
}

#[test]
fn a_claim_is_one_token_of_a_subject() {
    let key = Key::new("1");
    let Provider { issuer, .. } = Provider::start(Some(key.set()));
    let node = Node::start(Trunkline(2), "one", &config(&issuer, "", ""));
    for (name, own, other) in [
        ("*", "own.%2A.x", "own.bob.x"),
        ("bob.x", "own.bob%2Ex.y", "own.bob.x.y"),
    ] {
        let (mut client, _) = knock(&node, &key.token(&issuer, &json!({"sub": name})));
        client.publish_and_sync(own, b"");
        client.publish(other, b"");
        client.expect_line(&format!(
            "-ERR 'Permissions Violation for Publish to {other:?}'"
        ));
    }
}

#[test]
fn a_connection_ends_with_its_token_or_its_rule() {
    let key = Key::new("1");
    let Provider { issuer, .. } = Provider::start(Some(key.set()));
    let mut node = Node::start(Trunkline(2), "one", &config(&issuer, "", ""));
    let (mut lasting, _) = knock(&node, &key.token(&issuer, &Value::Null));
    let (mut brief, answer) = knock(&node, &key.token(&issuer, &json!({"exp": now() + 5})));
    assert_eq!(answer, ACCEPTED);
    brief.expect_line("-ERR 'User Authentication Expired'");

    let stricter = "{ claims { sub: ann }, account: A, permissions { publish: other } }";
    node.reload(&config(&issuer, "", stricter));
    lasting.publish(SUBJECT, b"");
    lasting.expect_line(&format!(
        "-ERR 'Permissions Violation for Publish to {SUBJECT:?}'"
    ));
    node.reload(&config(&issuer, "", "").replace("audience: nats", "audience: other"));
    lasting.expect_line(REJECTED);
}

#[test]
fn keys_follow_a_rotation_and_outlast_their_provider() {
    let first = Key::new("1");
    let second = Key::new("2");
    let provider = Provider::start(None);
    let node = Node::start(Trunkline(2), "one", &config(&provider.issuer, "", ""));
    let answer = |key: &Key| knock(&node, &key.token(&provider.issuer, &Value::Null)).1;
    node.await_log("the keys cannot be fetched");
    node.client_of("admin");
    for key in [&first, &second] {
        provider.serve(Some(key.set()));
        eventually("the key is known", || {
            let answer = answer(key);
            require(answer == ACCEPTED, answer)
        });
    }
    // All the attempts meanwhile have caused no further request.
    assert_eq!(provider.served.lock().expect("no panic").fetches, 2);
    provider.serve(None);
    assert_eq!([answer(&first), answer(&second)], [REJECTED, ACCEPTED]);
}

#[test]
fn tokens_are_read_as_providers_and_files_give_them() {
    let key = Key::new("1");
    let Provider { issuer, .. } = Provider::start(Some(key.set()));
    let rule = r#"{ claims { scope: "nats:read" }, account: A }"#;
    let node = Node::start(Trunkline(2), "one", &config(&issuer, "", rule));
    let with = |scope: &str| key.token(&issuer, &json!({"groups": [], "scope": scope}));
    let valid = with("openid nats:read");
    for token in [format!("{valid}\r\n"), format!("Bearer {valid}"), valid] {
        assert_eq!(knock(&node, &token).1, ACCEPTED);
    }
    assert_eq!(knock(&node, &with("nats:reader")).1, REJECTED);
}

#[test]
fn the_log_says_why_a_token_is_rejected_and_does_not_show_it() {
    let key = Key::new("1");
    let Provider { issuer, .. } = Provider::start(Some(key.set()));
    let traced = config(&issuer, "", "") + "trace: true";
    let node = Node::start(Trunkline(2), "one", &traced);
    knock(&node, &key.token(&format!("{issuer}/"), &Value::Null));
    node.await_log(&format!(
        "its issuer \"{issuer}/\" is not in the configuration"
    ));

    let token = key.token(&issuer, &Value::Null);
    let mut client = node.server().connect();
    let connect = format!("CONNECT {}\r\n", json!({"user": token}));
    client.line().expect("INFO");
    client.send(connect.as_bytes()).expect("the server reads");
    client.expect_line(REJECTED);
    node.await_log("it is in the user name");
    let closed = node.page("/connz?auth=1&state=closed").to_string();
    assert!(!closed.contains(&token) && !node.server().log().contains(&token));
}

#[test]
fn a_reload_reads_the_keys_and_keeps_the_names_apart() {
    let keys = ["1", "2"].map(Key::new);
    let folder = Folder::create().expect("a folder");
    let path = folder.path().join("keys.json");
    std::fs::write(&path, keys[0].set().to_string()).expect("a file");
    let from_file = config("https://a", &format!("keys_file: {path:?}"), "");
    let mut node = Node::start(Trunkline(2), "one", &from_file);
    let [old, new] = keys
        .each_ref()
        .map(|key| key.token("https://a", &Value::Null));
    assert_eq!(knock(&node, &old).1, ACCEPTED);

    std::fs::write(&path, keys[1].set().to_string()).expect("a file");
    node.reload(&from_file);
    let (mut client, answer) = knock(&node, &new);
    assert_eq!([answer, knock(&node, &old).1], [ACCEPTED, REJECTED]);

    let away = Provider::start(None);
    let from_url = config("https://a", &format!("keys_url: {:?}", away.issuer), "");
    node.reload(&from_url);
    client.publish_and_sync(SUBJECT, b"");

    node.reload(&from_url.replace("users: [", "users: [{ user: ann, password: p }, "));
    assert!(client.line().is_err());
}

#[test]
fn a_token_counts_by_its_meaning_and_ends_with_the_last_key() {
    let key = Key::new("last");
    let mut keys = vec![Key::new("other").set()["keys"][0].take(); 64];
    keys.push(key.set()["keys"][0].take());
    let provider = Provider::start(Some(json!({"keys": keys})));
    let config = config(&provider.issuer, "", "");
    let mut node = Node::start(Trunkline(1), "one", &config);
    node.await_log("has 65 keys");
    for (more, claims, expected) in [
        (r#""typ": "at+jwt""#, json!({}), ACCEPTED),
        (r#""typ": "logout+jwt""#, json!({}), REJECTED),
        (r#""crit": ["exp"]"#, json!({}), REJECTED),
        (r#""typ": "JWT""#, json!({"events": {}}), REJECTED),
        (r#""typ": "JWT""#, json!({"cnf": {"jkt": "x"}}), REJECTED),
        (r#""typ": "JWT""#, json!({"nbf": "4000000000"}), REJECTED),
    ] {
        let header = format!("{{\n  \"alg\": \"ES256\",\n  \"kid\": \"last\",\n  {more}\n}}");
        let token = key.token_with(&header, &provider.issuer, &claims);
        assert_eq!(knock(&node, &token).1, expected, "{more} {claims}");
    }
    provider.serve(Some(json!({"keys": []})));
    node.reload(&config);
    node.await_log("has no keys");
    assert_eq!(
        knock(&node, &key.token(&provider.issuer, &json!({}))).1,
        REJECTED
    );
}

#[test]
fn only_google_may_omit_the_scheme_of_its_issuer() {
    let key = Key::new("1");
    let folder = Folder::create().expect("a folder");
    let path = folder.path().join("keys.json");
    std::fs::write(&path, key.set().to_string()).expect("a file");

    for (host, expected) in [("accounts.google.com", ACCEPTED), ("example.com", REJECTED)] {
        let issuer = format!("https://{host}");
        let config = config(&issuer, &format!("keys_file: {path:?}"), "");
        let node = Node::start(Trunkline(1), "one", &config);
        assert_eq!(knock(&node, &key.token(&issuer, &Value::Null)).1, ACCEPTED);
        assert_eq!(knock(&node, &key.token(host, &Value::Null)).1, expected);
    }
}
