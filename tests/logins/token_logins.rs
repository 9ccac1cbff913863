//! Users log in with tokens that their accounts have signed, and accounts are those that a trusted
//! operator has signed. Each login is tried on both servers.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::tokens::{free, token, unlimited};
use crate::support::{Launch, RawClient, Server};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::{Value, json};

on_both_servers!(
    only_users_of_trusted_accounts_log_in,
    accounts_are_what_their_tokens_say,
    tokens_expire_while_clients_are_connected,
    reloaded_claims_reach_connected_clients,
);

/// An operator and its accounts.
pub(crate) struct Realm {
    pub(crate) operator: KeyPair,
    pub(crate) system: KeyPair,
    accounts: Vec<(KeyPair, String)>,
}

impl Realm {
    pub(crate) fn new() -> Realm {
        let mut realm = Realm {
            operator: KeyPair::new_operator(),
            system: KeyPair::new_account(),
            accounts: Vec::new(),
        };
        let system = KeyPair::from_seed(&realm.system.seed().expect("a seed")).expect("a key");
        realm.add(system, "SYS", json!({}), json!({}));
        realm
    }

    /// Adds or replaces an account. `nats` are its claims, besides limits.
    pub(crate) fn add(&mut self, account: KeyPair, name: &str, mut nats: Value, mut base: Value) {
        if nats["limits"].is_null() {
            nats["limits"] = unlimited();
        }
        base["name"] = json!(name);
        let text = token(&self.operator, &account, "account", nats, base);
        self.accounts
            .retain(|(known, _)| known.public_key() != account.public_key());
        self.accounts.push((account, text));
    }

    pub(crate) fn config(&self) -> String {
        let operator = token(
            &self.operator,
            &self.operator,
            "operator",
            json!({}),
            json!({}),
        );
        let preloads = self.accounts.iter();
        let preloads = preloads.map(|(key, token)| format!("  {}: {token}\n", key.public_key()));
        format!(
            "operator: {operator}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload: {{\n{}}}\n",
            self.system.public_key(),
            preloads.collect::<String>()
        )
    }

    pub(crate) fn start(&self, launch: Launch) -> Server {
        let launch = launch.flags(["-DV"]).config_line(&self.config());
        launch.start().expect("the server starts")
    }
}

/// A second key pair of the same seed.
pub(crate) fn again(key: &KeyPair) -> KeyPair {
    KeyPair::from_seed(&key.seed().expect("a seed")).expect("a key")
}

/// Connects with a token. The user signs the nonce.
pub(crate) fn knock(server: &Server, user: &KeyPair, token: &str) -> RawClient {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT);
    let line = client.line().expect("the server greets");
    let json = line.strip_prefix(b"INFO ").expect("INFO");
    let info: Value = serde_json::from_slice(json).expect("valid JSON");
    assert_eq!(info["auth_required"], json!(true));
    let nonce = info["nonce"].as_str().expect("a nonce");
    let signature = user.sign(nonce.as_bytes()).expect("the key signs");
    let signature = BASE64URL_NOPAD.encode(&signature);
    let connect = json!({"verbose": false, "pedantic": false, "jwt": token, "sig": signature});
    client
        .send(format!("CONNECT {connect}\r\nPING\r\n").as_bytes())
        .expect("the server reads");
    client
}

pub(crate) fn join(server: &Server, user: &KeyPair, token: &str) -> RawClient {
    let mut client = knock(server, user, token);
    client.expect_line("PONG");
    client
}

pub(crate) fn rejected(client: &mut RawClient) {
    client.expect_line("-ERR 'Authorization Violation'");
    client.end().expect("the connection ends");
}

fn only_users_of_trusted_accounts_log_in(launch: Launch) {
    let mut realm = Realm::new();
    let account = KeyPair::new_account();
    let signer = KeyPair::new_account();
    let role = KeyPair::new_account();
    let user = KeyPair::new_user();
    let revoked = KeyPair::new_user();
    let key = account.public_key();
    let claims = json!({
        "signing_keys": [
            signer.public_key(),
            {"kind": "user_scope", "key": role.public_key(), "role": "reader",
             "template": {"sub": {"allow": ["{{name()}}.>"]}, "pub": {"deny": [">"]}}},
        ],
        "revocations": { revoked.public_key(): 4_000_000_000_i64 },
    });
    realm.add(again(&account), "acme", claims, json!({}));
    let server = realm.start(launch);
    let with = |nats: Value, base: Value| token(&account, &user, "user", nats, base);
    let mut client = join(&server, &user, &with(free(), json!({})));
    client
        .send(b"SUB a 1\r\nPUB a 2\r\nhi\r\n")
        .expect("the server reads");
    assert_eq!(client.message().expect("a message").body, b"hi");

    // Of the account's signing keys, one has a role that decides what its users may do.
    let mut signed = free();
    signed["issuer_account"] = json!(key);
    join(
        &server,
        &user,
        &token(&signer, &user, "user", signed.clone(), json!({})),
    );
    let scoped = json!({"issuer_account": key});
    let reader = token(&role, &user, "user", scoped, json!({"name": "bob"}));
    let mut reader = join(&server, &user, &reader);
    reader
        .send(b"SUB bob.x 1\r\nSUB ann.x 2\r\nPING\r\n")
        .expect("the server reads");
    reader.expect_line("-ERR 'Permissions Violation for Subscription to \"ann.x\"'");
    reader.expect_line("PONG");
    rejected(&mut knock(
        &server,
        &user,
        &token(&role, &user, "user", signed, json!({})),
    ));

    let stranger = KeyPair::new_account();
    for (what, text, logged) in [
        (
            "no token",
            "x".to_owned(),
            "Authentication requires a user JWT",
        ),
        (
            "an expired token",
            with(free(), json!({"exp": 1_700_000_001})),
            "User JWT no longer valid",
        ),
        (
            "a token that does not hold yet",
            with(free(), json!({"nbf": 4_000_000_000_i64})),
            "User JWT no longer valid",
        ),
        (
            "an unknown account",
            token(&stranger, &user, "user", free(), json!({})),
            "Account JWT lookup error",
        ),
        (
            "an unknown signing key",
            token(
                &stranger,
                &user,
                "user",
                json!({"issuer_account": key, "subs": -1}),
                json!({}),
            ),
            "User JWT issuer is not known",
        ),
        (
            "another address",
            with(
                json!({"subs": -1, "payload": -1, "src": ["10.0.0.0/8"]}),
                json!({}),
            ),
            "Bad src Ip 127.0.0.1",
        ),
        (
            "another time",
            with(
                json!({"subs": -1, "payload": -1, "times": [{"start": "00:00:00", "end": "00:00:00"}]}),
                json!({}),
            ),
            "Outside connect times",
        ),
        (
            "another type of connection",
            with(
                json!({"subs": -1, "payload": -1, "allowed_connection_types": ["MQTT"]}),
                json!({}),
            ),
            "Connection type not allowed",
        ),
    ] {
        rejected(&mut knock(&server, &user, &text));
        assert!(
            server.logs_within(logged, TEST_TIMEOUT),
            "{what}: {}",
            server.log()
        );
    }
    let text = token(&account, &revoked, "user", free(), json!({}));
    rejected(&mut knock(&server, &revoked, &text));
    assert!(server.logs_within("User authentication revoked", TEST_TIMEOUT));
    // A signature with another key.
    rejected(&mut knock(&server, &revoked, &with(free(), json!({}))));
    assert!(server.logs_within("Signature not verified", TEST_TIMEOUT));
}

fn accounts_are_what_their_tokens_say(launch: Launch) {
    let mut realm = Realm::new();
    let shop = KeyPair::new_account();
    let bank = KeyPair::new_account();
    let few = KeyPair::new_account();
    let bank_key = bank.public_key();
    let token_for_shop = token(
        &bank,
        &shop,
        "activation",
        json!({"subject": "rates.>", "kind": "stream"}),
        json!({}),
    );
    let exports = json!([
        {"name": "pay", "subject": "pay.*", "type": "service"},
        {"name": "rates", "subject": "rates.>", "type": "stream", "token_req": true},
    ]);
    realm.add(again(&bank), "bank", json!({"exports": exports}), json!({}));
    let imports = json!([
        {"name": "pay", "account": bank_key, "subject": "pay.*", "local_subject": "buy.*", "type": "service"},
        {"name": "rates", "account": bank_key, "subject": "rates.>", "type": "stream", "token": token_for_shop},
        {"name": "lost", "account": KeyPair::new_account().public_key(), "subject": "x", "type": "stream"},
    ]);
    let claims = json!({
        "imports": imports,
        "mappings": {"old": [{"subject": "new"}]},
        "default_permissions": {"pub": {"deny": ["secret"]}},
    });
    realm.add(again(&shop), "shop", claims, json!({}));
    // Without a token, a stream that needs one brings nothing.
    let greedy = json!([{"account": bank_key, "subject": "rates.>", "type": "stream"}]);
    let limits = json!({"subs": 2, "payload": 5, "conn": 1, "imports": -1, "exports": -1});
    realm.add(
        again(&few),
        "few",
        json!({"imports": greedy, "limits": limits}),
        json!({}),
    );
    let server = realm.start(launch);

    let user = KeyPair::new_user();
    let user_of = |account: &KeyPair| token(account, &user, "user", free(), json!({}));
    let mut clerk = join(&server, &user, &user_of(&bank));
    let mut buyer = join(&server, &user, &user_of(&shop));
    let mut small = join(&server, &user, &user_of(&few));
    clerk.send(b"SUB pay.* 1\r\n").expect("the server reads");
    clerk.sync().expect("it answers");
    buyer
        .send(b"SUB rates.> 1\r\nSUB inbox 2\r\nSUB new 3\r\n")
        .expect("the server reads");
    buyer.sync().expect("it answers");
    small.send(b"SUB rates.> 1\r\n").expect("the server reads");
    small.sync().expect("it answers");

    buyer
        .send(b"PUB buy.tea inbox 1\r\n5\r\n")
        .expect("the server reads");
    let request = clerk.message().expect("a request");
    assert_eq!(request.subject, "pay.tea");
    clerk
        .send(format!("PUB {} 2\r\nok\r\nPUB rates.eur 1\r\n7\r\n", request.reply).as_bytes())
        .expect("the server reads");
    let mut heard =
        [buyer.message(), buyer.message()].map(|heard| heard.expect("a message").subject);
    heard.sort();
    assert_eq!(heard, ["inbox", "rates.eur"]);
    buyer
        .send(b"PUB old 1\r\n1\r\nPUB secret 1\r\n1\r\n")
        .expect("the server reads");
    assert_eq!(buyer.message().expect("a mapped message").subject, "new");
    buyer.expect_line("-ERR 'Permissions Violation for Publish to \"secret\"'");

    // The limits of an account: one connection, two subscriptions, five bytes.
    small.sync().expect("no rates came");
    let mut second = knock(&server, &user, &user_of(&few));
    second.expect_line("-ERR 'maximum account active connections exceeded'");
    small
        .send(b"SUB a 2\r\nSUB b 3\r\n")
        .expect("the server reads");
    small.expect_line("-ERR 'maximum subscriptions exceeded'");
    small
        .send(b"PUB a 6\r\n123456\r\n")
        .expect("the server reads");
    small.expect_line("-ERR 'Maximum Payload Violation'");
}

fn tokens_expire_while_clients_are_connected(launch: Launch) {
    let mut realm = Realm::new();
    let account = KeyPair::new_account();
    let brief = KeyPair::new_account();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let soon = now.expect("a time after 1970").as_secs() + 8;
    realm.add(again(&account), "long", json!({}), json!({}));
    realm.add(again(&brief), "brief", json!({}), json!({"exp": soon}));
    let server = realm.start(launch);
    let user = KeyPair::new_user();
    let mut one = join(
        &server,
        &user,
        &token(&account, &user, "user", free(), json!({"exp": soon})),
    );
    let mut other = join(
        &server,
        &user,
        &token(&brief, &user, "user", free(), json!({})),
    );
    let mut staying = join(
        &server,
        &user,
        &token(&account, &user, "user", free(), json!({})),
    );
    one.expect_line("-ERR 'User Authentication Expired'");
    one.end().expect("the connection ends");
    other.expect_line("-ERR 'Account Authentication Expired'");
    other.end().expect("the connection ends");
    staying.sync().expect("its token has no end");
    rejected(&mut knock(
        &server,
        &user,
        &token(&brief, &user, "user", free(), json!({})),
    ));
}

fn reloaded_claims_reach_connected_clients(launch: Launch) {
    let mut realm = Realm::new();
    let account = KeyPair::new_account();
    let signer = KeyPair::new_account();
    let keys = json!([signer.public_key()]);
    realm.add(
        again(&account),
        "acme",
        json!({"signing_keys": keys}),
        json!({}),
    );
    let server = realm.start(launch);
    let ann = KeyPair::new_user();
    let bob = KeyPair::new_user();
    let user_token = |user: &KeyPair| token(&account, user, "user", free(), json!({}));
    let mut staying = join(&server, &ann, &user_token(&ann));
    let mut revoked = join(&server, &bob, &user_token(&bob));
    let claims = json!({
        "signing_keys": keys,
        "revocations": { bob.public_key(): 4_000_000_000_i64 },
    });
    realm.add(again(&account), "acme", claims, json!({}));
    assert_eq!(server.reload(&realm.config()), Ok(true));
    let line = revoked.line().expect("a farewell");
    assert!(
        line.starts_with(b"-ERR 'User Authentication Revoked'")
            || line.starts_with(b"-ERR 'Authorization Violation'")
    );
    revoked.end().expect("the connection ends");
    staying.sync().expect("its token is valid");
    rejected(&mut knock(&server, &bob, &user_token(&bob)));
}
