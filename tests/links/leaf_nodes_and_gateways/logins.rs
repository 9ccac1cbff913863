//! Each way in which a leaf node or a gateway logs in.

use crate::links::nodes::{Brand, Node, PAIRS, Port, dialling, each, gateway, settle_all};
use crate::logins::token_logins::{Realm, again};
use crate::support::tokens::{credentials, free, token};
use crate::support::{Certificates, Folder};
use nkeys::KeyPair;
use serde_json::json;
use trunkline::claims::unverified_claims;

const ACCOUNTS: &str = "accounts { A { users: [{ user: a, password: p }] }, B {} }\n";

/// A login in the URL and further lines of the remote: once right, and once wrong.
fn check(hub: &Node, brand: Brand, right: (&str, &str), wrong: (&str, &str)) {
    let start = |name, (login, more)| {
        Node::start(brand, name, &dialling(&hub.url(Port::Leaf, login), more))
    };
    let leaf = start("leaf", right);
    settle_all(&[hub, &leaf]);
    let stranger = start("stranger", wrong);
    hub.await_log("authentication error");
    stranger.await_log("Authorization Violation");
    for node in [hub, &leaf, &stranger]
        .iter()
        .filter(|it| it.is_trunkline())
    {
        let shown = [node.log(), node.page("/varz").to_string()].concat();
        assert!(!shown.contains("secret"), "{shown}");
    }
}

#[test]
fn with_a_user_of_the_leaf_port() {
    each(&PAIRS, |[hub, leaf]| {
        let users = "users: [{ user: shop, password: secret, account: A }]";
        let config = format!("{ACCOUNTS}leafnodes {{ @leaf, authorization {{ {users} }} }}");
        let hub = Node::start(hub, "hub", &config).used_by("a");
        check(&hub, leaf, ("shop:secret@", ""), ("shop:secret2@", ""));
    });
}

#[test]
fn with_a_token() {
    each(&PAIRS, |[hub, leaf]| {
        let mut hub = Node::hub(hub, "authorization { token: secret }");
        hub.login = r#","auth_token":"secret""#.to_owned();
        check(&hub, leaf, ("secret@", ""), ("wrong@", ""));
    });
}

#[test]
fn with_an_nkey() {
    each(&PAIRS, |[hub, leaf]| {
        let keys = [KeyPair::new_user(), KeyPair::new_user()];
        let login = format!("nkey: {}, account: A", keys[0].public_key());
        let config = format!("{ACCOUNTS}leafnodes {{ @leaf, authorization {{ {login} }} }}");
        let hub = Node::start(hub, "hub", &config).used_by("a");
        let [right, wrong] = keys.map(|key| format!("nkey: {}", key.seed().expect("a seed")));
        check(&hub, leaf, ("", &right), ("", &wrong));
    });
}

#[test]
fn with_a_file_of_credentials() {
    each(&PAIRS, |[hub, leaf]| {
        let mut realm = Realm::new();
        let account = KeyPair::new_account();
        let user = KeyPair::new_user();
        realm.add(again(&account), "A", json!({}), json!({}));
        let issue = |field: &str, value| {
            let mut claims = free();
            claims[field] = value;
            token(&account, &user, "user", claims, json!({}))
        };
        let mut hub = Node::hub(hub, &realm.config());
        hub.login = format!(r#","jwt":"{}""#, issue("bearer_token", json!(true)));
        let folder = Folder::create().expect("a folder");
        let [right, wrong] = ["LEAFNODE", "STANDARD"].map(|kind| {
            let path = folder.path().join(kind);
            let text = issue("allowed_connection_types", json!([kind]));
            std::fs::write(&path, credentials(&text, &user)).expect("a file");
            format!("credentials: {path:?}")
        });
        check(&hub, leaf, ("", &right), ("", &wrong));
    });
}

#[test]
fn with_a_certificate() {
    let certificates = Certificates::create();
    certificates.issue_client("right", "shop@example.com");
    certificates.issue_client("wrong", "other@example.com");
    each(&PAIRS, |[hub, leaf]| {
        let tls = certificates.block("verify_and_map: true, timeout: 20");
        let users = r#"authorization { users: [{ user: "shop@example.com", account: A }] }"#;
        let config = format!("{ACCOUNTS}leafnodes {{ @leaf\n{tls}\n{users} }}");
        let hub = Node::start(hub, "hub", &config).used_by("a");
        let [leaf, _stranger] = ["right", "wrong"].map(|file| {
            let own = certificates
                .block("timeout: 20")
                .replace("/server.", &format!("/{file}."));
            let url = format!("tls://localhost:{}", hub.address(Port::Leaf).port());
            Node::start(leaf, file, &dialling(&url, &own))
        });
        settle_all(&[&hub, &leaf]);
        hub.await_log("authentication error");
    });
}

#[test]
fn through_a_callout() {
    each(&PAIRS, |[hub, leaf]| {
        let issuer = KeyPair::new_account();
        let config = format!(
            "accounts {{ A {{ users: [{{ user: a, password: p }}] }}
               AUTH {{ users: [{{ user: auth, password: p }}] }} }}
             authorization {{ timeout: 20
               auth_callout {{ issuer: {}, account: AUTH, auth_users: [auth, a] }} }}
             leafnodes {{ @leaf, authorization {{ timeout: 20 }} }}",
            issuer.public_key()
        );
        let hub = Node::start(hub, "hub", &config).used_by("a");
        let mut service = hub.client_of("auth");
        service.raw.subscribe("$SYS.REQ.USER.AUTH");
        let leaf = Node::start(
            leaf,
            "leaf",
            &dialling(&hub.url(Port::Leaf, "shop:word@"), ""),
        );
        let message = service.next();
        let text = String::from_utf8_lossy(message.payload());
        let request = unverified_claims(&text).expect("claims")["nats"].take();
        assert_eq!(request["client_info"]["kind"], "Leafnode");
        assert_eq!(request["connect_opts"]["pass"], "word");
        let user = KeyPair::from_public_key(request["user_nkey"].as_str().expect("a key"));
        let user = user.expect("a key");
        let granted = token(&issuer, &user, "user", free(), json!({"aud": "A"}));
        let claims = json!({"jwt": granted});
        let base = json!({"aud": request["server_id"]["id"]});
        let response = token(&issuer, &user, "authorization_response", claims, base);
        service.raw.publish(&message.reply, response.as_bytes());
        settle_all(&[&hub, &leaf]);
    });
}

#[test]
fn a_gateway_with_a_password() {
    const LOGIN: &str = "authorization { user: gate, password: secret }";
    each(&PAIRS, |brands| {
        let [mut east, mut west] = [(0, "e"), (1, "w")].map(|(at, it)| Node::plan(brands[at], it));
        let block = |name, other, login: &str| {
            gateway(name, &[other], LOGIN).replace("nats://", &format!("nats://{login}@"))
        };
        let of_east = block("east", ("west", &west), "gate:secret");
        let of_west = block("west", ("east", &east), "gate:secret");
        let of_stranger = block("north", ("east", &east), "gate:secret2");
        east.run(&of_east);
        west.run(&of_west);
        let stranger = Node::start(brands[1], "n", &of_stranger);
        settle_all(&[&east, &west]);
        stranger.await_log("Authorization Violation");
        let _service = stranger.subscriber(&["help"]);
        assert_eq!(east.client().request("help", &[], b"").status(), Some(503));
        assert!(
            ![&east, &west, &stranger]
                .iter()
                .any(|it| it.log().contains("secret"))
        );
    });
}

#[test]
fn as_the_no_auth_user_of_the_websocket_port_as_in_nats_server() {
    each(&PAIRS, |[hub, leaf]| {
        let port = "websocket { @websocket, no_tls: true, no_auth_user: a }";
        let hub = Node::hub(hub, &format!("{ACCOUNTS}{port}")).used_by("a");
        let url = format!("ws://{}", hub.address(Port::Websocket));
        let leaf = Node::start(leaf, "leaf", &dialling(&url, ""));
        settle_all(&[&hub, &leaf]);
    });
}
