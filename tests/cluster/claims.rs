//! The tokens of accounts in a cluster.

use crate::mesh::{Config, LONG, Mesh, PAIRS, next_info, poll, say};
use crate::support::tokens::{free, token, unlimited};
use crate::support::{Folder, RawClient, Server};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::json;

/// A new user of an account, if the server takes it.
fn try_join(server: &Server, account: &KeyPair) -> Option<RawClient> {
    let (user, mut client) = (KeyPair::new_user(), server.connect());
    let info = next_info(client.patience(LONG));
    let nonce = info["nonce"].as_str().expect("a nonce");
    let signature = BASE64URL_NOPAD.encode(&user.sign(nonce.as_bytes()).expect("the key signs"));
    let jwt = token(account, &user, "user", free(), json!({}));
    let connect = json!({"verbose": false, "jwt": jwt, "sig": signature});
    say(&mut client, &format!("CONNECT {connect}\r\n"));
    client.sync().is_ok().then_some(client)
}

#[test]
fn a_cache_gets_tokens_and_updates_from_another_server() {
    let operator = KeyPair::new_operator();
    let [system, account] = [0, 1].map(|_| KeyPair::new_account());
    let token_of = |account: &KeyPair, connections: i64, issued_at: i64| {
        let mut limits = unlimited();
        limits["conn"] = json!(connections);
        let (nats, base) = (json!({"limits": limits}), json!({"iat": issued_at}));
        token(&operator, account, "account", nats, base)
    };
    let root = token(&operator, &operator, "operator", json!({}), json!({}));
    let (key, of_system) = (system.public_key(), token_of(&system, -1, 1));
    let trust = format!(
        "operator: {root}\nsystem_account: {key}\nresolver_preload: {{ {key}: {of_system} }}\n\
         authorization {{ timeout: 30 }}"
    );
    for kinds in PAIRS {
        let folders = [0, 1].map(|_| Folder::create().expect("a folder"));
        let file = format!("{}.jwt", account.public_key());
        std::fs::write(folders[0].path().join(file), token_of(&account, -1, 1)).expect("a file");
        let configs = [("full", &folders[0]), ("cache", &folders[1])].map(|(kind, folder)| {
            format!(
                "{trust}\nresolver {{ type: {kind}, dir: {:?} }}",
                folder.path()
            )
        });
        let mesh = Mesh::start(&kinds, |index| Config::more(&configs[index]));
        mesh.await_links(4);
        let [full, cache] = [&mesh.servers[0], &mesh.servers[1]];
        assert!(poll(|| try_join(cache, &account).is_some()), "{kinds:?}");
        let mut admin = try_join(full, &system).expect("the system account");
        let subject = format!(
            "$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE answer",
            account.public_key()
        );
        admin.subscribe("answer");
        admin.publish(&subject, token_of(&account, 0, 2).as_bytes());
        for _ in &mesh.servers {
            let answer = admin.message().expect("an answer of each server").body;
            assert!(String::from_utf8_lossy(&answer).contains("jwt updated"));
        }
        assert!(try_join(cache, &account).is_none(), "{kinds:?}");
    }
}
