//! An operator with a system account and a directory of tokens, and clients that show tokens.

use crate::support::tokens::{free, token, unlimited};
use crate::support::{Folder, Launch, RawClient, Server};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(super) const WITHIN: Duration = Duration::from_secs(60);
/// A time of revocation after which no token is issued.
pub(super) const FOR_EVER: i64 = 4_000_000_000;
pub(super) const UPDATE: &str = "$SYS.REQ.CLAIMS.UPDATE";

pub(super) struct Realm {
    pub(super) operator: KeyPair,
    pub(super) system: KeyPair,
    pub(super) folder: Folder,
}

impl Realm {
    pub(super) fn new() -> Realm {
        let realm = Realm::without_tokens();
        realm.store(&realm.system, json!({}));
        realm
    }

    pub(super) fn without_tokens() -> Realm {
        Realm {
            operator: KeyPair::new_operator(),
            system: KeyPair::new_account(),
            folder: Folder::create().expect("a folder"),
        }
    }

    /// The token of an account called `shop`. It has no limits but those in `nats`.
    pub(super) fn token(&self, account: &KeyPair, mut nats: Value) -> String {
        let mut limits = unlimited();
        for (name, value) in nats["limits"].as_object().into_iter().flatten() {
            limits[name] = value.clone();
        }
        nats["limits"] = limits;
        token(
            &self.operator,
            account,
            "account",
            nats,
            json!({"name": "shop"}),
        )
    }

    pub(super) fn store(&self, account: &KeyPair, nats: Value) {
        self.write(account, &self.token(account, nats));
    }

    pub(super) fn write(&self, account: &KeyPair, text: &str) {
        let file = self
            .folder
            .path()
            .join(format!("{}.jwt", account.public_key()));
        std::fs::write(file, text).expect("a file");
    }

    /// A new account, whose token is in the directory.
    pub(super) fn account(&self, nats: Value) -> KeyPair {
        let account = KeyPair::new_account();
        self.store(&account, nats);
        account
    }

    pub(super) fn operator_token(&self) -> String {
        token(
            &self.operator,
            &self.operator,
            "operator",
            json!({}),
            json!({}),
        )
    }

    pub(super) fn config_with(&self, resolver: &str) -> String {
        format!(
            "operator: {}\nsystem_account: {}\nresolver: {resolver}\nauthorization {{ timeout: 60 }}\n",
            self.operator_token(),
            self.system.public_key()
        )
    }

    pub(super) fn config(&self) -> String {
        let path = self.folder.path();
        self.config_with(&format!(
            "{{ type: full, dir: {path:?}, allow_delete: true }}"
        ))
    }

    pub(super) fn start(&self, launch: Launch) -> Server {
        launch
            .config_line(&self.config())
            .start()
            .expect("the server starts")
    }
}

/// Reads the greeting, and sends `CONNECT` and `PING`. `signer` signs the nonce.
pub(super) fn knock(server: &Server, mut connect: Value, signer: Option<&KeyPair>) -> RawClient {
    let mut client = server.connect();
    let greeting = client.patience(WITHIN).line().expect("the server greets");
    let info: Value = serde_json::from_slice(&greeting[b"INFO ".len()..]).expect("JSON");
    connect["verbose"] = json!(false);
    if let Some(signer) = signer {
        connect["sig"] = json!(signature(signer, info["nonce"].as_str().expect("a nonce")));
    }
    let lines = format!("CONNECT {connect}\r\nPING\r\n");
    client.send(lines.as_bytes()).expect("the server reads");
    client
}

pub(super) fn signature(signer: &KeyPair, nonce: &str) -> String {
    BASE64URL_NOPAD.encode(&signer.sign(nonce.as_bytes()).expect("a key with a seed"))
}

/// A new user without restrictions asks to be let in.
pub(super) fn user_of(server: &Server, account: &KeyPair) -> RawClient {
    let user = KeyPair::new_user();
    let jwt = token(account, &user, "user", free(), json!({}));
    knock(server, json!({ "jwt": jwt }), Some(&user))
}

pub(super) fn member_of(server: &Server, account: &KeyPair) -> RawClient {
    admitted(user_of(server, account))
}

pub(super) fn admitted(mut client: RawClient) -> RawClient {
    client.expect_line("PONG");
    client
}

/// Whether the answer to a [`knock`] lets the client in. Panics if it is no refusal either.
pub(super) fn is_admitted(mut client: RawClient) -> bool {
    let line = client.line().expect("an answer");
    let is_rejection = line == b"-ERR 'Authorization Violation'\r\n";
    assert!(
        is_rejection || line == b"PONG\r\n",
        "{}",
        String::from_utf8_lossy(&line)
    );
    !is_rejection
}

/// Whether the server takes a message of the client on this subject.
pub(super) fn may_publish(client: &mut RawClient, subject: &str) -> bool {
    client.publish(subject, b"");
    client.send(b"PING\r\n").expect("the server reads");
    let line = client.line().expect("an answer");
    let is_denied = line.starts_with(b"-ERR 'Permissions Violation");
    if is_denied {
        client.expect_line("PONG")
    } else {
        assert_eq!(line, b"PONG\r\n")
    }
    !is_denied
}

pub(super) fn unix_now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.expect("a time after 1970").as_secs()
}
