//! The Kubernetes example of the manual, with a mock of the API server on loopback.

use super::grants::assert_rejected;
use super::oidc::{ACCEPTED, Key, REJECTED, knock};
use super::realm::{WITHIN, may_publish};
use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::{Node, certificates};
use crate::support::Certificates;
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use rustls::{ServerConnection, StreamOwned};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Tokens name it. The keys come from `keys_url`, so no request goes there.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
const KEYS: &str = "/openid/v1/jwks";
/// The token of the broker's own service account.
const OWN_TOKEN: &str = "token-of-the-broker";

/// Serves its keys over TLS to a client with [`OWN_TOKEN`], until the test ends.
struct ApiServer {
    address: SocketAddr,
    /// Its folder also has the file `token`.
    certificates: Certificates,
    requests: Arc<AtomicUsize>,
}

impl ApiServer {
    fn start(key: &Key) -> ApiServer {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let server = ApiServer {
            address: listener.local_addr().expect("an address"),
            certificates: certificates(),
            requests: Arc::default(),
        };
        server.mount(OWN_TOKEN);
        let tls = server.certificates.server();
        let requests = Arc::clone(&server.requests);
        let keys = key.set().to_string();
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let connection = ServerConnection::new(Arc::clone(&tls)).expect("TLS");
                let mut stream = StreamOwned::new(connection, socket);
                let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                // After a failed handshake there is no request.
                let Some(first) = head.first() else { continue };
                requests.fetch_add(1, Ordering::SeqCst);
                let bearer = format!("authorization: Bearer {OWN_TOKEN}");
                let is_known = head.iter().any(|line| line.eq_ignore_ascii_case(&bearer));
                let (status, body) = match (is_known, first.split(' ').nth(1)) {
                    (true, Some(KEYS)) => ("200 OK", keys.as_str()),
                    (true, _) => ("404 Not Found", ""),
                    (false, _) => ("401 Unauthorized", ""),
                };
                let response = format!(
                    "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                    body.len()
                );
                // The broker's log tells the test if this fails.
                let _ = stream
                    .write_all(response.as_bytes())
                    .and_then(|()| stream.flush());
            }
        });
        server
    }

    /// Replaces the broker's `token_file`.
    fn mount(&self, token: &str) {
        self.certificates
            .replace("token", format!("{token}\n").as_bytes());
    }

    /// A broker with the example, which trusts this `authority`.
    fn broker(&self, authority: &Certificates) -> Node {
        let page = include_str!("../../docs/operating/logins.md");
        let (_, section) = page.split_once("## Kubernetes").expect("the section");
        let (_, example) = section.split_once("```conf\n").expect("an example");
        let mut config = example.split_once("```").expect("its end").0.to_owned();
        let mounted = "/var/run/secrets/kubernetes.io/serviceaccount";
        let keys_url = |host: &str| format!("keys_url: \"https://{host}{KEYS}\"");
        for (written, own) in [
            (
                keys_url("kubernetes.default.svc"),
                keys_url(&self.address.to_string()),
            ),
            (format!("{mounted}/ca.crt"), authority.path("ca.pem")),
            (format!("{mounted}/token"), self.certificates.path("token")),
        ] {
            config = replaced(&config, &written, &own);
        }
        for (written, own) in [
            ("jetstream: enabled\n", "jetstream { @store }\n"),
            ("SHOP {", "SHOP { users: [{ user: admin, password: p }],"),
            ("authorization {", "authorization { timeout: 60"),
            (
                "audience: trunkline",
                "audience: trunkline, algorithms: [ES256]",
            ),
        ] {
            config = replaced(&config, written, own);
        }
        Node::start(Trunkline(2), "one", &config)
    }
}

/// Fails if the example has changed, so that no broker starts with its addresses or paths.
fn replaced(config: &str, written: &str, own: &str) -> String {
    assert_eq!(config.matches(written).count(), 1, "{written} in {config}");
    config.replace(written, own)
}

/// The claims that Kubernetes gives to a pod with this service account.
fn claims_of(namespace: &str, name: &str) -> Value {
    json!({
        "aud": ["trunkline"],
        "sub": format!("system:serviceaccount:{namespace}:{name}"),
        "kubernetes.io": {
            "namespace": namespace,
            "pod": {"name": "pod-0", "uid": "1"},
            "serviceaccount": {"name": name, "uid": "2"},
        },
    })
}

#[test]
fn pods_get_what_the_rules_of_the_example_say() {
    let key = Key::new("1");
    let api = ApiServer::start(&key);
    let node = api.broker(&api.certificates);
    let token = |namespace: &str, name: &str| key.token(ISSUER, &claims_of(namespace, name));
    let mut admin = node.client_of("admin");
    admin.add_stream("ORDERS", r#""subjects":["orders.>"]"#);
    assert_eq!(admin.store("orders.1", b"")["seq"], 1);

    let login = format!(r#","auth_token":"{}""#, token("shop", "billing"));
    let mut billing = ApiClient::join(node.server(), &login);
    billing.add_consumer("ORDERS", "bills", r#""ack_policy":"explicit""#);
    assert_eq!(billing.fetch("ORDERS", "bills", 1, WITHIN).len(), 1);
    assert_rejected(&billing.api("STREAM.PURGE.ORDERS", ""));

    let (mut web, answer) = knock(&node, &token("shop", "web"));
    assert_eq!(answer, ACCEPTED);
    for (subject, expected) in [
        ("logs.web", true),
        ("logs.billing", false),
        ("logs.pod-0", false),
        ("$JS.API.CONSUMER.MSG.NEXT.ORDERS.bills", false),
    ] {
        assert_eq!(may_publish(&mut web, subject), expected, "{subject}");
    }

    assert_eq!(knock(&node, &token("other", "billing")).1, REJECTED);
    for (claim, value) in [
        // The token that every pod has is for the API server.
        ("aud", json!([ISSUER])),
        ("kubernetes.io", json!({"namespace": "shop"})),
        (
            "kubernetes.io",
            json!({"serviceaccount": {"name": "web", "namespace": "shop"}}),
        ),
    ] {
        let mut claims = claims_of("shop", "web");
        claims[claim] = value;
        assert_eq!(
            knock(&node, &key.token(ISSUER, &claims)).1,
            REJECTED,
            "{claims}"
        );
    }
    let forged = Key::new("1").token(ISSUER, &claims_of("shop", "web"));
    assert_eq!(knock(&node, &forged).1, REJECTED);
}

#[test]
fn the_keys_are_fetched_with_the_newest_token_file() {
    let key = Key::new("1");
    let api = ApiServer::start(&key);
    api.mount("expired");
    let node = api.broker(&api.certificates);
    let token = key.token(ISSUER, &claims_of("shop", "web"));
    node.await_log("401 Unauthorized");
    assert_eq!(knock(&node, &token).1, REJECTED);

    api.mount(OWN_TOKEN);
    eventually("the key is known", || {
        let answer = knock(&node, &token).1;
        require(answer == ACCEPTED, answer)
    });
    assert!(!node.log().contains(OWN_TOKEN));
}

#[test]
fn a_provider_of_another_authority_gets_no_request() {
    let key = Key::new("1");
    let other = Certificates::create();
    let api = ApiServer::start(&key);
    let token = key.token(ISSUER, &claims_of("shop", "web"));
    let doubting = api.broker(&other);
    doubting.await_log("the keys cannot be fetched");
    assert_eq!(knock(&doubting, &token).1, REJECTED);
    assert_eq!(api.requests.load(Ordering::SeqCst), 0);

    let trusting = api.broker(&api.certificates);
    assert_eq!(knock(&trusting, &token).1, ACCEPTED);
    assert_ne!(api.requests.load(Ordering::SeqCst), 0);
}
