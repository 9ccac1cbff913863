//! Limits of storage: what is refused is told, and no account is promised more than there is.

use super::tools::*;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::tokens::{free, token, unlimited};
use crate::support::{Folder, Launch, wait_until};
use nkeys::KeyPair;
use serde_json::json;
use std::fs;

on_both_servers!(a_token_gets_no_more_than_the_server_has);

#[test]
fn rejections_at_a_limit_are_logged_and_counted() {
    let accounts = "accounts {
        SMALL { jetstream { max_file: 10KB, max_memory: 10KB }, users: [{ user: small, password: p }] }
        LARGE { jetstream: enabled, users: [{ user: large, password: p }] }
        PLAIN { users: [{ user: plain, password: p }] }
    }";
    let launch = Launch::trunkline(2).config_line(accounts);
    let server =
        StoringServer::start_with(launch, "max_file_store: 100KB, max_memory_store: 100KB");
    let rejections = |limit: &str| {
        let label = format!("limit={limit:?}");
        metric(
            server.server(),
            "trunkline_store_limit_refusals_total",
            &label,
        )
    };
    for (user, storage, bytes, code, limit) in [
        ("small", "file", 20_000, 10002, "max_file"),
        ("small", "memory", 20_000, 10002, "max_memory"),
        ("large", "file", 200_000, 10023, "max_file_store"),
        ("large", "memory", 200_000, 10023, "max_memory_store"),
    ] {
        let mut client = server.client_of(user);
        client.add_stream(storage, &format!(r#""storage":"{storage}""#));
        assert_eq!(client.store(storage, b"fits")["seq"], 1);
        assert_eq!(rejections(limit), 0.0);
        for _ in 0..3 {
            assert_eq!(error_code(&client.store(storage, &vec![0; bytes])), code);
        }
        assert_eq!(rejections(limit), 3.0);
        let account = user.to_uppercase();
        let line = format!("{limit} is reached, so messages of account {account:?}");
        assert!(server.server().logs_within(&line, PATIENCE), "{line}");
    }
}

#[test]
fn the_metrics_say_which_accounts_have_jetstream() {
    let launch = Launch::trunkline(1).config_line("accounts { A { jetstream: enabled }, B {} }");
    let server = StoringServer::start(launch);
    for (account, expected) in [("A", 1.0), ("B", 0.0)] {
        let name = "gnatsd_accountz_jetstream_enabled";
        let label = format!("account_id={account:?}");
        assert_eq!(metric(server.server(), name, &label), expected);
    }
}

#[test]
fn a_check_and_a_reload_reject_limits_with_which_a_start_fails() {
    let store = Folder::create().expect("a folder");
    let config = |server: u32, second: u32| {
        format!(
            "jetstream {{ store_dir: {:?}, max_file_store: {server} }}
            accounts {{ A {{ jetstream {{ max_file: 600 }} }}, B {{ jetstream {{ max_file: {second} }} }} }}",
            store.path()
        )
    };
    let check = |config: &str| {
        let file = store.path().join("checked.conf");
        fs::write(&file, config).expect("a file");
        let launch = Launch::trunkline(1).flags(["-t", "-c", &file.to_string_lossy()]);
        let output = launch.command().output().expect("the program runs");
        (
            output.status.success(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    let says_why = |text: &str| {
        let parts = [
            r#"account "B" has a max_file of 401"#,
            "1001 bytes",
            "max_file_store is 1000",
        ];
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    };
    let fits = config(1000, 400);
    let too_much = config(1000, 401);
    assert!(check(&fits).0);
    let (is_valid, text) = check(&too_much);
    assert!(!is_valid);
    says_why(&text);
    says_why(
        &Launch::trunkline(1)
            .config_line(&too_much)
            .start()
            .expect_err("no start"),
    );
    let server = Launch::trunkline(1)
        .config_line(&fits)
        .start()
        .expect("a start");
    assert_eq!(server.reload(&too_much), Ok(false));
    says_why(&server.log());
    assert_eq!(server.reload(&config(1001, 401)), Ok(true));
}

fn a_token_gets_no_more_than_the_server_has(launch: Launch) {
    const MB: i64 = 1 << 20;
    let operator = KeyPair::new_operator();
    let [system, first, second] = [(); 3].map(|()| KeyPair::new_account());
    let account_token = |account: &KeyPair, disk: i64| {
        let mut limits = unlimited();
        if disk > 0 {
            limits["disk_storage"] = json!(disk);
            limits["streams"] = json!(-1);
        }
        token(
            &operator,
            account,
            "account",
            json!({ "limits": limits }),
            json!({}),
        )
    };
    let tokens = Folder::create().expect("a folder");
    let config = format!(
        "operator: {}\nsystem_account: {key}\nresolver {{ type: full, dir: {:?} }}
        resolver_preload {{ {key}: {} }}",
        token(&operator, &operator, "operator", json!({}), json!({})),
        tokens.path(),
        account_token(&system, 0),
        key = system.public_key(),
    );
    let server = StoringServer::start_with(launch.config_line(&config), "max_file_store: 10MB");
    let join = |account: &KeyPair| {
        let mut claims = free();
        claims["bearer_token"] = json!(true);
        let user = token(account, &KeyPair::new_user(), "user", claims, json!({}));
        ApiClient::join(server.server(), &format!(r#","jwt":"{user}""#))
    };
    let mut admin = join(&system);
    let mut push = |account: &KeyPair, disk: i64| {
        let token = account_token(account, disk);
        let answer = admin.request("$SYS.REQ.CLAIMS.UPDATE", &[], token.as_bytes());
        assert_eq!(answer.json()["data"]["code"], 200);
    };
    let limit = |account: &KeyPair| {
        let answer = join(account).request("$JS.API.INFO", &[], b"");
        // nats-server has no responder for an account that it has refused.
        let info = answer.status().is_none().then(|| answer.json())?;
        info["limits"]["max_storage"]
            .as_i64()
            .filter(|_| info["error"].is_null())
    };
    push(&first, 6 * MB);
    assert_eq!(limit(&first), Some(6 * MB));
    push(&second, 5 * MB);
    assert_eq!(limit(&second), None);
    push(&first, 11 * MB);
    assert_eq!(limit(&first), Some(6 * MB));
    let line = "insufficient storage resources available";
    assert!(server.server().logs_within(line, PATIENCE));
    push(&second, 4 * MB);
    assert!(wait_until(PATIENCE, || limit(&second) == Some(4 * MB)));
}
