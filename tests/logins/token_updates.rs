//! Accounts change while the server runs: clients of the system account send new tokens, as
//! `nsc push` does. Each change is tried on both servers.

use crate::logins::token_logins::{Realm, again, join, knock, rejected};
use crate::support::actors::TEST_TIMEOUT;
use crate::support::tokens::{free, token, unlimited};
use crate::support::{Folder, Launch, RawClient, Server};
use nkeys::KeyPair;
use serde_json::{Value, json};

on_both_servers!(
    new_claims_reach_connected_clients,
    a_directory_keeps_the_tokens_of_accounts,
    imports_end_with_their_activation_tokens,
);

/// A client of the system account.
pub(crate) struct Admin(pub(crate) RawClient);

impl Admin {
    pub(crate) fn join(server: &Server, realm: &Realm) -> Admin {
        let user = KeyPair::new_user();
        let text = token(&realm.system, &user, "user", free(), json!({}));
        let mut client = join(server, &user, &text);
        client.send(b"SUB inbox 1\r\n").expect("the server reads");
        client.sync().expect("the server answers");
        Admin(client)
    }

    pub(crate) fn ask_raw(&mut self, subject: &str, body: &[u8]) -> Vec<u8> {
        self.0.publish(&format!("{subject} inbox"), body);
        self.0.message().expect("an answer").body
    }

    /// The message of an answer, or the description of its error.
    pub(crate) fn ask(&mut self, subject: &str, body: &str) -> String {
        let answer = self.ask_raw(subject, body.as_bytes());
        let answer: Value = serde_json::from_slice(&answer).expect("JSON");
        let text = match answer["data"]["message"].as_str() {
            Some(message) => message,
            None => answer["error"]["description"]
                .as_str()
                .expect("one of both"),
        };
        text.to_owned()
    }

    pub(crate) fn update(&mut self, account: &KeyPair, text: &str) -> String {
        let subject = format!("$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", account.public_key());
        self.ask(&subject, text)
    }
}

pub(crate) fn account_token(realm: &Realm, account: &KeyPair, mut nats: Value) -> String {
    if nats["limits"].is_null() {
        nats["limits"] = unlimited();
    }
    token(&realm.operator, account, "account", nats, json!({}))
}

fn new_claims_reach_connected_clients(launch: Launch) {
    let mut realm = Realm::new();
    let account = KeyPair::new_account();
    let signer = KeyPair::new_account();
    let keys = json!({"signing_keys": [signer.public_key()]});
    realm.add(again(&account), "acme", keys.clone(), json!({}));
    let server = realm.start(launch);
    let ann = KeyPair::new_user();
    let bob = KeyPair::new_user();
    let own = |user: &KeyPair| token(&account, user, "user", free(), json!({}));
    let mut by_signer = free();
    by_signer["issuer_account"] = json!(account.public_key());
    let by_signer = token(&signer, &ann, "user", by_signer, json!({}));
    let mut staying = join(&server, &ann, &own(&ann));
    let mut revoked = join(&server, &bob, &own(&bob));
    let mut signed = join(&server, &ann, &by_signer);
    let mut admin = Admin::join(&server, &realm);

    for (body, expected) in [
        ("", "jwt update error - request body is empty"),
        ("x", "jwt update resulted in error - expected 3 chunks"),
    ] {
        assert_eq!(admin.update(&account, body), expected);
    }
    let stranger = KeyPair::new_account();
    let text = account_token(&realm, &stranger, json!({}));
    assert_eq!(admin.update(&stranger, &text), "jwt update skipped");
    let mismatch = "jwt update resulted in error - subject does not match jwt content";
    assert_eq!(admin.update(&account, &text), mismatch);
    let false_operator = KeyPair::new_operator();
    let text = token(&false_operator, &account, "account", json!({}), json!({}));
    let untrusted = "jwt update resulted in error - account validation failed";
    assert_eq!(admin.update(&account, &text), untrusted);

    let mut claims = keys;
    claims["revocations"] = json!({ bob.public_key(): 4_000_000_000_i64 });
    claims["default_permissions"] = json!({"pub": {"deny": ["secret"]}});
    let text = account_token(&realm, &account, claims.clone());
    assert_eq!(admin.update(&account, &text), "jwt updated");
    revoked.expect_line("-ERR 'User Authentication Revoked'");
    revoked.end().expect("the connection ends");
    staying
        .send(b"PUB secret 0\r\n\r\n")
        .expect("the server reads");
    staying.expect_line("-ERR 'Permissions Violation for Publish to \"secret\"'");
    signed.sync().expect("its signer is still known");

    // Without its signing key, a user is closed without a word.
    claims["signing_keys"] = json!([]);
    let text = account_token(&realm, &account, claims);
    assert_eq!(admin.update(&account, &text), "jwt updated");
    signed.end().expect("the connection ends");
    staying.sync().expect("the account has signed its token");
}

fn a_directory_keeps_the_tokens_of_accounts(launch: Launch) {
    let realm = Realm::new();
    let folder = Folder::create().expect("a folder");
    let directory = folder.path().join("tokens");
    let resolver = format!(
        "resolver: {{ type: full, dir: \"{}\", allow_delete: true }}",
        directory.display()
    );
    let config = realm.config().replace("resolver: MEMORY", &resolver);
    let start = || {
        let launch = launch.clone().flags(["-D"]).config_line(&config);
        launch.start().expect("the server starts")
    };
    let server = start();
    let mut admin = Admin::join(&server, &realm);
    let account = KeyPair::new_account();
    let user = KeyPair::new_user();
    let key = account.public_key();
    let text = account_token(&realm, &account, json!({}));
    assert_eq!(admin.ask("$SYS.REQ.CLAIMS.UPDATE", &text), "jwt updated");
    let of_user = token(&account, &user, "user", free(), json!({}));
    join(&server, &user, &of_user);

    let list = admin.ask_raw("$SYS.REQ.CLAIMS.LIST", b"");
    let list: Value = serde_json::from_slice(&list).expect("JSON");
    let keys = list["data"].as_array().expect("a list");
    assert!(keys.len() == 2 && keys.contains(&json!(key)), "{list}");
    let lookup = format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP");
    assert_eq!(admin.ask_raw(&lookup, b""), text.as_bytes());
    let mut packed = vec![admin.ask_raw("$SYS.REQ.CLAIMS.PACK", b"")];
    while packed.last().is_some_and(|last| !last.is_empty()) {
        packed.push(admin.0.message().expect("another token").body);
    }
    assert_eq!(packed.len(), 3);
    assert!(packed.contains(&format!("{key}|{text}").into_bytes()));
    drop(server);

    let server = start();
    let mut client = join(&server, &user, &of_user);
    let mut admin = Admin::join(&server, &realm);
    let to_delete = |signer: &KeyPair, accounts: Value| {
        token(
            signer,
            signer,
            "generic",
            json!({ "accounts": accounts }),
            json!({}),
        )
    };
    let delete = "$SYS.REQ.CLAIMS.DELETE";
    let failed = |signer: &KeyPair, why: &str| {
        let signer = signer.public_key();
        format!("delete accounts request by {signer} failed - {why}")
    };
    let stranger = KeyPair::new_operator();
    let answer = admin.ask(delete, &to_delete(&stranger, json!([key])));
    assert_eq!(answer, failed(&stranger, "not trusted"));
    let system = json!([realm.system.public_key()]);
    let answer = admin.ask(delete, &to_delete(&realm.operator, system));
    assert_eq!(
        answer,
        failed(&realm.operator, "not allowed to delete system account")
    );
    let answer = admin.ask(delete, &to_delete(&realm.operator, json!([key])));
    assert_eq!(answer, "deleted 1 accounts");
    client.expect_line("-ERR 'Account Authentication Expired'");
    client.end().expect("the connection ends");
    rejected(&mut knock(&server, &user, &of_user));
    assert!(directory.join(format!("{key}.jwt.deleted")).is_file());
}

fn imports_end_with_their_activation_tokens(launch: Launch) {
    let mut realm = Realm::new();
    let bank = KeyPair::new_account();
    let shop = KeyPair::new_account();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let soon = now.expect("a time after 1970").as_secs() + 8;
    let activation = json!({"subject": "rates", "kind": "stream"});
    let activation = token(&bank, &shop, "activation", activation, json!({"exp": soon}));
    let exports = json!([{"subject": "rates", "type": "stream", "token_req": true}]);
    realm.add(
        again(&bank),
        "bank",
        json!({ "exports": exports }),
        json!({}),
    );
    let key = bank.public_key();
    let imports =
        json!([{"account": key, "subject": "rates", "type": "stream", "token": activation}]);
    realm.add(
        again(&shop),
        "shop",
        json!({ "imports": imports }),
        json!({}),
    );
    let server = realm.start(launch);
    let user = KeyPair::new_user();
    let mut clerk = join(
        &server,
        &user,
        &token(&bank, &user, "user", free(), json!({})),
    );
    let mut buyer = join(
        &server,
        &user,
        &token(&shop, &user, "user", free(), json!({})),
    );
    buyer.send(b"SUB rates 1\r\n").expect("the server reads");
    buyer.sync().expect("the server answers");
    clerk
        .send(b"PUB rates 1\r\n1\r\n")
        .expect("the server reads");
    assert_eq!(buyer.message().expect("a rate").body, b"1");
    let has_ended = crate::support::wait_until(TEST_TIMEOUT, || {
        clerk
            .send(b"PUB rates 1\r\n2\r\n")
            .expect("the server reads");
        clerk.sync().expect("the server answers");
        std::thread::sleep(std::time::Duration::from_millis(100));
        buyer.send(b"PING\r\n").expect("the server reads");
        let mut line = buyer.line().expect("an answer");
        let mut came = false;
        while line != b"PONG\r\n" {
            came = true;
            line = buyer.line().expect("an answer");
        }
        !came
    });
    assert!(has_ended, "{}", server.log());
}
