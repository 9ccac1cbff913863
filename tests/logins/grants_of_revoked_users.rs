//! The revocation of a user JWT with grants ends its pull, and loses no message.

use super::grants::assert_rejected;
use super::realm::{FOR_EVER, Realm, UPDATE, WITHIN, is_admitted, knock, member_of};
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::tokens::{free, token};
use nkeys::KeyPair;
use serde_json::json;

const EXPLICIT: &str = r#""ack_policy":"explicit""#;

#[test]
fn a_revocation_ends_a_waiting_pull() {
    let realm = Realm::new();
    let mut claims = json!({"limits": {"disk_storage": -1, "streams": -1, "consumer": -1}});
    let account = realm.account(claims.clone());
    let storing = StoringServer::start(Launch::trunkline(2).config_line(&realm.config()));
    let server = storing.server();
    let jwt = |user: &KeyPair, name: &str, tags: &[&str]| {
        let mut nats = free();
        nats["bearer_token"] = json!(true);
        nats["tags"] = json!(tags);
        token(&account, user, "user", nats, json!({"name": name}))
    };
    let join = |jwt: &str| {
        let mut client = ApiClient::join(server, &format!(r#","jwt":"{jwt}""#));
        client.raw.patience(WITHIN);
        client
    };
    let mut admin = join(&jwt(&KeyPair::new_user(), "admin", &[]));
    admin.add_stream("ORDERS", r#""subjects":["orders.>"]"#);
    admin.add_stream("PAY", r#""subjects":["pay.>"]"#);

    let key = KeyPair::new_user();
    let tags = ["trunkline.grant:stream:orders:consume"];
    let revoked = jwt(&key, "worker", &tags);
    let mut worker = join(&revoked);
    // Another key with the same name has the same consumers.
    let mut successor = join(&jwt(&KeyPair::new_user(), "worker", &tags));
    assert_rejected(&worker.try_consumer("PAY", "own", EXPLICIT));
    worker.add_consumer(
        "ORDERS",
        "own",
        &format!(r#"{EXPLICIT},"ack_wait":3600000000000"#),
    );
    worker.pull("ORDERS", "own", "100");
    assert_eq!(admin.store("orders.before", b"")["seq"], 1);
    let message = worker.next();
    assert_eq!(message.subject, "orders.before");
    worker.ack(&message, "+ACK");
    assert_eq!(admin.consumer("ORDERS", "own")["num_waiting"], 1);

    claims["revocations"] = json!({key.public_key(): FOR_EVER});
    let update = realm.token(&account, claims);
    let answer = member_of(server, &realm.system).ask(UPDATE, &update);
    assert_eq!(answer["data"]["code"], 200, "{answer}");
    worker.raw.expect_line("-ERR 'User Authentication Revoked'");
    // The consumer may not know yet that the pull has ended. Its message then comes again.
    successor.add_consumer(
        "ORDERS",
        "own",
        &format!(r#"{EXPLICIT},"ack_wait":500000000"#),
    );
    assert_eq!(admin.store("orders.after", b"")["seq"], 2);
    worker
        .raw
        .end()
        .expect("the revoked user gets nothing more");
    assert!(!is_admitted(knock(server, json!({"jwt": revoked}), None)));

    successor.pull("ORDERS", "own", "1");
    assert_eq!(successor.next().subject, "orders.after");
    assert_rejected(&successor.try_consumer("PAY", "own", EXPLICIT));
}
