//! The ways to the server, and the ways to log in.

use super::device::{AUTH, CONNACK, Hello, QOS_1, counted, dial, packet, property};
use super::{BOTH, OURS, config, server};
use crate::links::nodes::{Port, each};
use crate::logins::token_logins::{Realm, again};
use crate::support::tokens::{free, token, unlimited};
use crate::support::{Certificates, RawClient, websocket};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::json;
use trunkline::claims::unverified_claims;

const ACCOUNTS: &str = "authorization { timeout: 60 }
    accounts {
        A { jetstream: true, users: [{ user: a, password: p }, { user: plain, password: p, allowed_connection_types: [STANDARD] }] }
        B { jetstream: true, users: [{ user: b, password: p }] }
    }";

#[test]
fn accounts_have_their_own_ids_sessions_and_messages() {
    each(&BOTH, |brand| {
        let node = server(brand, "", ACCOUNTS);
        let hello = |user, password| Hello::persistent("same").login(user, password);
        for rejected in [Hello::clean("d"), hello("a", "wrong"), hello("plain", "p")] {
            assert_eq!(rejected.try_at(&node).err(), Some(5));
        }
        let mut devices = ["a", "b"].map(|user| hello(user, "p").at(&node).subscribed("#", 1));
        for (user, device) in ["a", "b"].iter().zip(&mut devices) {
            Hello::clean("p")
                .login(user, "p")
                .at(&node)
                .publish(QOS_1, user, "");
            assert_eq!((&*device.take().topic, device.has_session), (*user, false));
        }
    });
}

#[test]
fn the_block_has_a_token_or_a_default_user_of_its_own() {
    each(&BOTH, |brand| {
        let node = server(
            brand,
            "authorization { token: device, timeout: 60 }",
            "authorization { token: client }",
        );
        assert_eq!(
            Hello::clean("d").login("any", "client").try_at(&node).err(),
            Some(5)
        );
        Hello::clean("d").login("any", "device").at(&node).ping();
        let node = server(brand, "no_auth_user: b", ACCOUNTS);
        let mut client = crate::links::nodes::subscribed(node.client_of("b"), &["a"]);
        Hello::clean("d").at(&node).publish(0, "a", "x");
        assert_eq!(client.next().payload(), b"x");
    });
}

#[test]
fn a_certificate_names_the_user() {
    let certificates = Certificates::create();
    certificates.issue_client("known", "d@example.com");
    certificates.issue_client("unknown", "e@example.com");
    each(&BOTH, |brand| {
        let users = r#"authorization { timeout: 60, users: [{ user: "d@example.com" }] }"#;
        let node = server(
            brand,
            &certificates.block("verify_and_map: true, timeout: 60"),
            users,
        );
        let codes = ["known", "unknown"].map(|file| {
            let mut raw = dial(&node);
            raw.secure(
                &certificates.client_of(rustls::ALL_VERSIONS, Some(file)),
                "localhost",
            )
            .unwrap();
            Hello::clean(file).say(raw).admitted().err()
        });
        assert_eq!(codes, [None, Some(5)]);
    });
}

#[test]
fn the_port_for_websockets_takes_devices() {
    each(&BOTH, |brand| {
        let node = server(brand, "", "websocket { @websocket, no_tls: true }");
        let address = node.address(Port::Websocket);
        let mut raw = RawClient::connect(address).unwrap();
        let request = websocket::request(address, "Sec-WebSocket-Protocol: mqtt\r\n");
        raw.send(request.replace("GET /", "GET /mqtt").as_bytes())
            .unwrap();
        assert!(
            websocket::response(&mut raw)
                .unwrap()
                .to_lowercase()
                .contains("sec-websocket-protocol: mqtt\r\n")
        );
        // A packet may span frames. A mask of zeros changes nothing.
        for byte in Hello::clean("d").bytes() {
            raw.send(&[0x82, 0x81, 0, 0, 0, 0, byte]).unwrap();
        }
        assert_eq!(
            raw.patience(crate::support::cluster::PATIENCE)
                .exactly(6)
                .unwrap(),
            [0x82, 4, CONNACK, 2, 0, 0]
        );
        assert_eq!(
            node.page("/connz?mqtt_client=d")["connections"][0]["type"],
            "mqtt"
        );
    });
}

#[test]
fn a_jwt_is_a_bearer_token_or_its_user_signs_a_nonce() {
    let mut realm = Realm::new();
    let account = KeyPair::new_account();
    let user = KeyPair::new_user();
    let mut limits = unlimited();
    limits["disk_storage"] = json!(-1);
    limits["streams"] = json!(-1);
    limits["consumer"] = json!(-1);
    realm.add(again(&account), "A", json!({ "limits": limits }), json!({}));
    let mut bearer = free();
    bearer["bearer_token"] = json!(true);
    let [bearer, signing] =
        [bearer, free()].map(|claims| token(&account, &user, "user", claims, json!({})));
    each(&BOTH, |brand| {
        let node = server(
            brand,
            "",
            &(realm.config() + "authorization { timeout: 60 }"),
        );
        Hello::clean("d").login("any", &bearer).at(&node).ping();
        assert_eq!(
            Hello::clean("d").login("any", &signing).try_at(&node).err(),
            Some(5)
        );
        let method = property(0x15, "nats-nkey");
        for (key, code) in [(again(&user), None), (KeyPair::new_user(), Some(0x87))]
            .into_iter()
            .filter(|_| node.is_trunkline())
        {
            let mut device = Hello::clean("e")
                .v5(&method)
                .login("", &signing)
                .say(dial(&node));
            let challenge = device.expect(AUTH);
            let signature =
                BASE64URL_NOPAD.encode(&key.sign(&challenge[2 + method.len() + 3..]).unwrap());
            let properties = [method.clone(), property(0x16, signature)].concat();
            device
                .raw
                .send(&packet(AUTH, &[vec![0x18], counted(&properties)].concat()))
                .unwrap();
            assert_eq!(device.admitted().err(), code);
        }
    });
}

#[test]
fn a_callout_learns_the_client_id_and_chooses_the_account() {
    each(&BOTH, |brand| {
        let issuer = KeyPair::new_account();
        let callout = format!(
            "timeout: 60, auth_callout {{ issuer: {}, account: B, auth_users: [b] }}",
            issuer.public_key()
        );
        let node = server(brand, "", &ACCOUNTS.replace("timeout: 60", &callout));
        let mut service =
            crate::links::nodes::subscribed(node.client_of("b"), &["$SYS.REQ.USER.AUTH"]);
        let device = Hello::clean("lamp").login("x", "secret").say(dial(&node));
        let message = service.next();
        let request =
            unverified_claims(&String::from_utf8_lossy(message.payload())).unwrap()["nats"].take();
        assert_eq!(
            [
                &request["client_info"]["mqtt_id"],
                &request["client_info"]["type"],
                &request["connect_opts"]["pass"]
            ],
            ["lamp", "mqtt", "secret"]
        );
        let key = KeyPair::from_public_key(request["user_nkey"].as_str().unwrap()).unwrap();
        let user = token(&issuer, &key, "user", free(), json!({ "aud": "A" }));
        let response = token(
            &issuer,
            &key,
            "authorization_response",
            json!({ "jwt": user }),
            json!({ "aud": request["server_id"]["id"] }),
        );
        service.send(&message.reply, "", &[], response.as_bytes());
        let _device = device.admitted().unwrap();
        assert_eq!(
            node.page("/connz?auth=1&mqtt_client=lamp")["connections"][0]["account"],
            "A"
        );
    });
}

#[test]
fn a_reload_takes_permissions_and_users_from_connected_devices() {
    let users = |users| {
        format!("authorization {{ timeout: 60, users: [{{ user: p, password: p }}, {users}] }}")
    };
    let mut node = server(
        OURS[1],
        "",
        &users("{ user: a, password: p }, { user: gone, password: p }"),
    );
    let mut device = Hello::persistent("d")
        .login("a", "p")
        .at(&node)
        .subscribed("+", 1);
    let mut narrow = Hello::clean("n")
        .v5(&[])
        .login("a", "p")
        .at(&node)
        .subscribed("secret", 0);
    let mut gone = Hello::clean("g").v5(&[]).login("gone", "p").at(&node);
    node.reload(&config(
        "",
        &users("{ user: a, password: p, permissions { subscribe { deny: secret } } }"),
    ));
    assert_eq!([gone.await_end(), narrow.await_end()], [Some(0x87); 2]);
    let mut publisher = Hello::clean("p").login("p", "p").at(&node);
    for (flags, topic) in [(0, "secret"), (QOS_1, "secret"), (QOS_1, "last")] {
        publisher.publish(flags, topic, "");
    }
    assert!(device.until_last().is_empty());
}
