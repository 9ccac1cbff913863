//! `trunkline explain` and the request `EXPLAIN` name the rule that decides, and its place.

use crate::logins::token_logins::{Realm, again};
use crate::support::tokens::{credentials, token};
use crate::support::{Folder, Launch};
use nkeys::KeyPair;
use serde_json::json;
use std::fs;
use std::process::Command;

on_1_2_and_4_shards!(a_running_server_explains_its_clients);

const CONFIG: &str = r#"accounts {
  SHOP { users: [ { user: ann, password: p, permissions {
    publish: { allow: [ "orders.>",
                        "stock" ]
               deny: "orders.*.refund" }
    subscribe: { deny: [ "orders.secret", "jobs v2" ] } } } ] }
  $SYS { users: [ { user: admin, password: p } ] }
}"#;

/// The exit code and the output, in one line.
fn explain(config: &str, creds: &str, arguments: &str) -> String {
    let folder = Folder::create().expect("a folder");
    fs::write(folder.path().join("a.conf"), config).expect("a file");
    fs::write(folder.path().join("a.creds"), creds).expect("a file");
    let mut command = Command::new(env!("CARGO_BIN_EXE_trunkline"));
    command
        .current_dir(folder.path())
        .args(["explain", "-c", "a.conf", "--user"]);
    let output = command
        .args(arguments.split(' '))
        .output()
        .expect("it runs");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("a text");
    let words: Vec<&str> = text.split_whitespace().collect();
    format!(
        "{} {}",
        output.status.code().expect("a code"),
        words.join(" ")
    )
}

#[test]
fn rules_of_a_file_have_their_lines() {
    for (arguments, expected) in [
        (
            "ann --publish stock",
            r#"0 allowed: publish.allow has "stock" account SHOP place a.conf:4"#,
        ),
        (
            "ann --publish orders.7.refund",
            r#"1 denied: publish.deny has "orders.*.refund" account SHOP place a.conf:5"#,
        ),
        (
            "ann --publish x",
            r#"1 denied: no entry of publish.allow permits it: ["orders.>", "stock"] account SHOP place a.conf:3"#,
        ),
        (
            "ann --subscribe jobs --queue v2",
            r#"1 denied: subscribe.deny has "jobs v2" account SHOP place a.conf:6"#,
        ),
        (
            "ann --subscribe >",
            r#"0 allowed: no rule restricts it account SHOP note subscribe.deny withholds the messages to "orders.secret""#,
        ),
        (
            "bob --publish x",
            "2 trunkline: the configuration has no such user",
        ),
        (
            "ann --publish a.*",
            r#"2 trunkline: "a.*" is not a valid subject"#,
        ),
    ] {
        assert_eq!(explain(CONFIG, "", arguments), expected);
    }
}

#[test]
fn rules_of_tokens_have_their_issuers() {
    let mut realm = Realm::new();
    let user = KeyPair::new_user();
    let [account, role] = [(); 2].map(|()| KeyPair::new_account());
    let denying = json!({"pub": {"deny": ["x"]}});
    let scope = json!({"kind": "user_scope", "key": role.public_key(), "role": "clerk", "template": denying});
    realm.add(
        again(&account),
        "shop",
        json!({"signing_keys": [scope], "default_permissions": denying}),
        json!({}),
    );
    for (signer, claims, place, issuer) in [
        (&account, denying, "the user's token", &account),
        (&account, json!({}), "default_permissions", &realm.operator),
        (
            &role,
            json!({"issuer_account": account.public_key()}),
            "role \"clerk\"",
            &realm.operator,
        ),
    ] {
        let creds = credentials(&token(signer, &user, "user", claims, json!({})), &user);
        let said = explain(&realm.config(), &creds, "a.creds --publish x");
        assert!(
            said.starts_with("1 denied: publish.deny has \"x\" account shop"),
            "{said}"
        );
        assert!(
            said.ends_with(&format!("{place} issuer {}", issuer.public_key())),
            "{said}"
        );
    }
}

fn a_running_server_explains_its_clients(shards: u32) {
    let server = Launch::trunkline(shards)
        .config_line(CONFIG)
        .start()
        .expect("the server starts");
    let join =
        |user| server.join(&json!({"verbose": false, "user": user, "pass": "p"}).to_string());
    let mut admin = join("admin");
    let _ann = join("ann");
    let page = admin.ask("$SYS.REQ.SERVER.PING.CONNZ", r#"{"user":"ann"}"#);
    let subject = format!(
        "$SYS.REQ.SERVER.{}.EXPLAIN",
        page["server"]["id"].as_str().expect("an id")
    );
    let question =
        json!({"cid": page["data"]["connections"][0]["cid"], "publish": "orders.7.refund"});
    let mut line = || -> u32 {
        let answer = &admin.ask(&subject, &question.to_string())["data"];
        assert_eq!(answer["allowed"], false);
        let place = answer["place"]
            .as_str()
            .and_then(|place| place.rsplit_once(':'));
        place.expect("a place").1.parse().expect("a line")
    };
    let before = line();
    assert_eq!(server.reload(&format!("\n\n{CONFIG}")), Ok(true));
    assert_eq!(line(), before + 2);
    assert_eq!(admin.ask(&subject, r#"{"cid":1}"#)["error"]["code"], 400);
    assert_eq!(
        admin.ask(&subject, r#"{"cid":999,"publish":"x"}"#)["error"]["code"],
        500
    );
}

#[test]
fn grants_are_named_with_their_lines() {
    let config = r#"authorization { users: [ { user: ann, password: p, permissions {
      streams { ORDERS: [consume] }
      buckets { state: { write: "{{name}}.>" } } } } ] }"#;
    for (arguments, expected) in [
        (
            "--publish $JS.API.CONSUMER.MSG.NEXT.ORDERS.c",
            "0 allowed: streams.ORDERS grants consume account $G place a.conf:2 note",
        ),
        (
            "--publish $KV.state.ann.x",
            "0 allowed: buckets.state grants write account $G place a.conf:3",
        ),
        (
            "--publish $KV.state.bob.x",
            r#"1 denied: user "ann" may write only ["$KV.state.ann.>"]"#,
        ),
        (
            "--publish $JS.API.STREAM.PURGE.ORDERS",
            r#"1 denied: user "ann" has no grant to manage"#,
        ),
        (
            "--subscribe _INBOX.>",
            "1 denied: with grants, the inboxes of others are closed",
        ),
    ] {
        let found = explain(config, "", &format!("ann {arguments}"));
        assert!(found.starts_with(expected), "{found}");
    }
}
