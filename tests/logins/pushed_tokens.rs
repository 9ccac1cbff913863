//! What a pushed token does, and what the server says about accounts and users of an operator.

use super::realm::{FOR_EVER, Realm, UPDATE, WITHIN, admitted, knock, member_of, unix_now};
use crate::support::tokens::{free, token};
use crate::support::{Launch, http};
use nkeys::KeyPair;
use serde_json::json;

on_both_servers!(
    updates_and_deletions_need_no_reply_subject,
    a_lower_limit_closes_the_newest_clients,
    invalid_mappings_are_rejected,
    an_account_imports_its_own_connz,
    user_info_says_when_the_token_ends,
    accstatz_shows_the_name_of_an_account,
);

fn updates_and_deletions_need_no_reply_subject(launch: Launch) {
    let realm = Realm::new();
    let accounts = [(); 4].map(|()| realm.account(json!({})));
    let server = realm.start(launch);
    let mut admin = member_of(&server, &realm.system);
    let subjects = [
        UPDATE,
        "$SYS.REQ.ACCOUNT.*.CLAIMS.UPDATE",
        "$SYS.ACCOUNT.*.CLAIMS.UPDATE",
    ];
    for (account, subject) in accounts.iter().zip(subjects) {
        let mut client = member_of(&server, account);
        let text = realm.token(account, json!({"revocations": {"*": FOR_EVER}}));
        admin.publish(
            &subject.replace('*', &account.public_key()),
            text.as_bytes(),
        );
        client.expect_line("-ERR 'User Authentication Revoked'");
    }
    let mut client = member_of(&server, &accounts[3]);
    let listed = json!({"accounts": [accounts[3].public_key()]});
    let text = token(
        &realm.operator,
        &realm.operator,
        "generic",
        listed,
        json!({}),
    );
    admin.publish("$SYS.REQ.CLAIMS.DELETE", text.as_bytes());
    client.expect_line("-ERR 'Account Authentication Expired'");
    assert!(admin.ask("$SYS.REQ.CLAIMS.LIST", "")["data"].is_array());
}

fn a_lower_limit_closes_the_newest_clients(launch: Launch) {
    let realm = Realm::new();
    let account = realm.account(json!({}));
    let is_trunkline = launch.is_trunkline();
    let server = realm.start(launch);
    let mut clients: Vec<_> = (0..8).map(|_| member_of(&server, &account)).collect();
    let mut keep = |count: usize| {
        for mut newer in clients.split_off(count) {
            newer.expect_line("-ERR 'maximum account active connections exceeded'");
        }
        for older in &mut clients {
            older.sync().expect("an older client stays");
        }
    };
    let text = realm.token(&account, json!({"limits": {"conn": 5}}));
    assert_eq!(
        member_of(&server, &realm.system).ask(UPDATE, &text)["data"]["code"],
        200
    );
    keep(5);
    if is_trunkline {
        realm.store(&account, json!({"limits": {"conn": 2}}));
        assert_eq!(server.reload(&realm.config()), Ok(true));
        keep(2);
    }
}

fn invalid_mappings_are_rejected(launch: Launch) {
    let realm = Realm::new();
    let account = realm.account(json!({"mappings": {"a": [{"subject": "b"}]}}));
    let server = realm.start(launch);
    let mut admin = member_of(&server, &realm.system);
    let mut client = member_of(&server, &account);
    let half = json!({"subject": "b", "weight": 50});
    for mappings in [
        json!({"a.*": [{"subject": "b.$2"}]}),
        json!({"a.*": [{"subject": "b.{{nothing(1)}}"}]}),
        json!({"a": [{"subject": "b.*"}]}),
        json!({"a.>.b": [{"subject": "b"}]}),
        json!({"a": [half, half]}),
    ] {
        let answer = admin.ask(
            UPDATE,
            &realm.token(&account, json!({ "mappings": mappings })),
        );
        let text = answer["error"]["description"].as_str().unwrap_or_default();
        assert!(
            text.starts_with("jwt validation failed - mapping \"a"),
            "{mappings}: {answer}"
        );
    }
    client.subscribe("b");
    client.publish("a", b"");
    assert_eq!(
        client.message().expect("the old mapping holds").subject,
        "b"
    );
}

fn an_account_imports_its_own_connz(launch: Launch) {
    let realm = Realm::new();
    let account = KeyPair::new_account();
    let own = account.public_key();
    let system = realm.system.public_key();
    let import = |local: &str, of: &str, page: &str| {
        let subject = format!("$SYS.REQ.ACCOUNT.{of}.{page}");
        json!({"account": system, "type": "service", "subject": subject, "local_subject": local})
    };
    let imports = [
        import("who", &own, "CONNZ"),
        import("sums", &own, "STATZ"),
        import("spy", &system, "CONNZ"),
    ];
    realm.store(&account, json!({ "imports": imports }));
    let server = realm.start(launch);
    let mut client = member_of(&server, &account);
    client.subscribe("overheard");
    client.publish("spy overheard", b"");
    assert_eq!(client.ask("who", "")["data"]["num_connections"], 1);
    assert_eq!(
        client.ask("sums", "")["data"]["account_statz"][0]["acc"],
        own
    );
    assert!(client.ask("$SYS.REQ.ACCOUNT.PING.CONNZ", "")["data"].is_object());
}

fn user_info_says_when_the_token_ends(launch: Launch) {
    let realm = Realm::new();
    let user = KeyPair::new_user();
    let account = realm.account(json!({}));
    let server = realm.start(launch);
    let jwt = token(
        &account,
        &user,
        "user",
        free(),
        json!({"exp": unix_now() + 3600}),
    );
    let info =
        admitted(knock(&server, json!({ "jwt": jwt }), Some(&user))).ask("$SYS.REQ.USER.INFO", "");
    let nanos = info["data"]["expires"].as_u64().expect("a duration");
    assert!((3000..=3600).contains(&(nanos / 1_000_000_000)), "{nanos}");
    let info = member_of(&server, &account).ask("$SYS.REQ.USER.INFO", "");
    assert!(info["data"]["expires"].is_null(), "{info}");
}

fn accstatz_shows_the_name_of_an_account(launch: Launch) {
    let realm = Realm::new();
    let account = realm.account(json!({}));
    let server = realm.start(launch.flags(["-m", "-1"]));
    let _client = member_of(&server, &account);
    let page = http::get(server.monitor(), "/accstatz")
        .expect("a page")
        .json();
    let mut all = page["account_statz"].as_array().expect("a list").iter();
    let own = all.find(|one| one["acc"] == account.public_key());
    assert_eq!(own.expect("the account")["name"], "shop");
}

#[test]
fn an_import_is_reported_only_if_its_exporter_is_missing() {
    let realm = Realm::new();
    let bank = realm.account(json!({"exports": [{"subject": "rates", "type": "stream"}]}));
    let shop = realm.account(json!({}));
    let missing = KeyPair::new_account();
    let server = realm.start(Launch::trunkline(1));
    let _client = member_of(&server, &shop);
    let imports = [&bank, &missing]
        .map(|from| json!({"account": from.public_key(), "subject": "rates", "type": "stream"}));
    let text = realm.token(&shop, json!({ "imports": imports }));
    assert_eq!(
        member_of(&server, &realm.system).ask(UPDATE, &text)["data"]["code"],
        200
    );
    let about = |exporter: &KeyPair| format!("\"rates\" from [{}]", exporter.public_key());
    assert!(server.logs_within(&about(&missing), WITHIN));
    assert!(!server.log().contains(&about(&bank)), "{}", server.log());
}
