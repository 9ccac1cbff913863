//! The tokens of accounts in a cluster.

use crate::links::mesh::{Config, Kind, LONG, Mesh, PAIRS, next_info, poll, say};
use crate::support::tokens::{free, token, unlimited};
use crate::support::{Folder, RawClient, Server};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::json;
use std::fs;
use std::path::PathBuf;

/// A new user of an account, if the server takes it.
pub(crate) fn try_join(server: &Server, account: &KeyPair) -> Option<RawClient> {
    let user = KeyPair::new_user();
    let mut client = server.connect();
    let info = next_info(client.patience(LONG));
    let nonce = info["nonce"].as_str().expect("a nonce");
    let signature = BASE64URL_NOPAD.encode(&user.sign(nonce.as_bytes()).expect("the key signs"));
    let jwt = token(account, &user, "user", free(), json!({}));
    let connect = json!({"verbose": false, "jwt": jwt, "sig": signature});
    say(&mut client, &format!("CONNECT {connect}\r\n"));
    client.sync().is_ok().then_some(client)
}

/// An operator with a system account.
pub(crate) struct Operator {
    pub(crate) key: KeyPair,
    pub(crate) system: KeyPair,
}

impl Operator {
    pub(crate) fn new() -> Operator {
        Operator {
            key: KeyPair::new_operator(),
            system: KeyPair::new_account(),
        }
    }

    pub(crate) fn token_of(&self, account: &KeyPair, connections: i64, issued_at: i64) -> String {
        let mut limits = unlimited();
        limits["conn"] = json!(connections);
        let nats = json!({"limits": limits});
        let base = json!({"iat": issued_at});
        token(&self.key, account, "account", nats, base)
    }

    /// The configuration of a server with a resolver. `resolver` are its keys but for `dir`.
    pub(crate) fn config(&self, resolver: &str, folder: &Folder) -> String {
        let root = token(&self.key, &self.key, "operator", json!({}), json!({}));
        let key = self.system.public_key();
        let of_system = self.token_of(&self.system, -1, 1);
        format!(
            "operator: {root}\nsystem_account: {key}\nresolver_preload: {{ {key}: {of_system} }}\n\
             authorization {{ timeout: 30 }}\nresolver {{ {resolver}, dir: {:?} }}",
            folder.path()
        )
    }
}

pub(crate) fn file_of(account: &KeyPair, folder: &Folder) -> PathBuf {
    folder.path().join(format!("{}.jwt", account.public_key()))
}

#[test]
fn a_cache_gets_tokens_and_updates_from_another_server() {
    let operator = Operator::new();
    let account = KeyPair::new_account();
    for kinds in PAIRS {
        let folders = [0, 1].map(|_| Folder::create().expect("a folder"));
        let first = operator.token_of(&account, -1, 1);
        fs::write(file_of(&account, &folders[0]), first).expect("a file");
        let configs = [("type: full", &folders[0]), ("type: cache", &folders[1])]
            .map(|(resolver, folder)| operator.config(resolver, folder));
        let mesh = Mesh::start(&kinds, |index| Config::more(&configs[index]));
        mesh.await_links(4);
        let full = &mesh.servers[0];
        let cache = &mesh.servers[1];
        assert!(poll(|| try_join(cache, &account).is_some()), "{kinds:?}");
        let mut admin = try_join(full, &operator.system).expect("the system account");
        let subject = format!(
            "$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE answer",
            account.public_key()
        );
        admin.subscribe("answer");
        admin.publish(&subject, operator.token_of(&account, 0, 2).as_bytes());
        for _ in &mesh.servers {
            let answer = admin.message().expect("an answer of each server").body;
            assert!(String::from_utf8_lossy(&answer).contains("jwt updated"));
        }
        assert!(try_join(cache, &account).is_none(), "{kinds:?}");
    }
}

#[test]
fn full_resolvers_take_the_newer_tokens_of_each_other() {
    let operator = Operator::new();
    let [missing, changed, forged] = [0, 1, 2].map(|_| KeyPair::new_account());
    for kinds in PAIRS {
        let folders = [0, 1].map(|_| Folder::create().expect("a folder"));
        let newer = operator.token_of(&changed, 0, 2);
        for (account, folder, token) in [
            (&missing, 0, operator.token_of(&missing, -1, 1)),
            (&changed, 0, operator.token_of(&changed, -1, 1)),
            (&changed, 1, newer.clone()),
            (&forged, 0, Operator::new().token_of(&forged, -1, 1)),
        ] {
            fs::write(file_of(account, &folders[folder]), token).expect("a file");
        }
        let resolver = r#"type: full, interval: "200ms""#;
        let configs = folders
            .each_ref()
            .map(|folder| operator.config(resolver, folder));
        let mesh = Mesh::start(&kinds, |index| Config::more(&configs[index]));
        let stored = |account, index: usize| fs::read_to_string(file_of(account, &folders[index]));
        let has_newer = |index| stored(&changed, index).is_ok_and(|token| token == newer);
        assert!(
            poll(|| stored(&missing, 1).is_ok() && has_newer(0)),
            "{kinds:?}"
        );
        assert!(has_newer(1), "{kinds:?}");
        assert!(try_join(&mesh.servers[1], &missing).is_some(), "{kinds:?}");
        if kinds[1] != Kind::NatsServer {
            assert!(poll(|| mesh.servers[1]
                .log()
                .contains(&forged.public_key())));
            assert!(stored(&forged, 1).is_err());
        }
    }
}
