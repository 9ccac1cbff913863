//! Resolvers as operators set them up: empty at first, shared, or behind a password.

use super::realm::{FOR_EVER, Realm, UPDATE, WITHIN, is_admitted, member_of, user_of};
use crate::support::{Launch, wait_until};
use data_encoding::BASE64;
use nkeys::KeyPair;
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::thread;

on_both_servers!(
    the_first_push_goes_to_an_empty_directory,
    a_token_that_appears_replaces_the_bootstrapping_account,
    two_servers_share_a_directory,
    the_password_in_a_url_is_decoded,
);

fn the_first_push_goes_to_an_empty_directory(launch: Launch) {
    let realm = Realm::without_tokens();
    let account = KeyPair::new_account();
    let server = realm.start(launch);
    assert!(!is_admitted(user_of(&server, &account)));
    let mut admin = member_of(&server, &realm.system);
    for pushed in [&realm.system, &account] {
        let answer = admin.ask(UPDATE, &realm.token(pushed, json!({})));
        assert_eq!(answer["data"]["code"], 200, "{answer}");
    }
    member_of(&server, &account);
    let listed = admin.ask("$SYS.REQ.CLAIMS.LIST", "");
    assert_eq!(listed["data"].as_array().map(Vec::len), Some(2));
}

fn a_token_that_appears_replaces_the_bootstrapping_account(launch: Launch) {
    let realm = Realm::without_tokens();
    let server = realm.start(launch);
    let mut admin = member_of(&server, &realm.system);
    realm.store(&realm.system, json!({"revocations": {"*": FOR_EVER}}));
    admin.expect_line("-ERR 'User Authentication Revoked'");
    assert!(server.logs_within("System account fetched and updated", WITHIN));
}

/// nats-server bootstraps here too, and so forgets what the token has revoked.
#[test]
fn a_damaged_token_of_the_system_account_is_not_taken_for_none() {
    let realm = Realm::without_tokens();
    realm.write(&realm.system, "damaged");
    let server = realm.start(Launch::trunkline(1));
    assert!(!is_admitted(user_of(&server, &realm.system)));
    assert!(server.logs_within("cannot be used: expected 3 chunks", WITHIN));
    realm.store(&realm.system, json!({}));
    assert!(wait_until(WITHIN, || is_admitted(user_of(
        &server,
        &realm.system
    ))));
}

fn two_servers_share_a_directory(launch: Launch) {
    let realm = Realm::new();
    let account = KeyPair::new_account();
    let servers = [(); 2].map(|()| realm.start(launch.clone()));
    let mut admins = servers
        .each_ref()
        .map(|server| member_of(server, &realm.system));
    admins
        .iter_mut()
        .for_each(|admin| admin.subscribe("answer"));
    for round in 0..40 {
        let text = realm.token(&account, json!({"description": round.to_string()}));
        for admin in &mut admins {
            admin.publish(&format!("{UPDATE} answer"), text.as_bytes());
        }
        for admin in &mut admins {
            let answer = admin.message().expect("an answer").body;
            let answer = String::from_utf8_lossy(&answer);
            assert!(answer.contains("jwt updated"), "{answer}");
        }
    }
    assert_eq!(
        std::fs::read_dir(realm.folder.path())
            .expect("a folder")
            .count(),
        2
    );
    for server in &servers {
        member_of(server, &account);
    }
}

fn the_password_in_a_url_is_decoded(launch: Launch) {
    let realm = Realm::without_tokens();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let text = realm.token(&realm.system, json!({}));
    let wanted = format!("Basic {}", BASE64.encode(b"ops team:p@ss:/%"));
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let is_known = head.iter().any(|line| line.ends_with(&wanted));
            let status = if is_known { 200 } else { 401 };
            let size = text.len();
            // A server that has gone fails its test by itself.
            let _ = write!(
                stream,
                "HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {size}\r\n\r\n{text}"
            );
        }
    });
    let config = realm.config_with(&format!(
        "\"URL(http://ops%20team:p%40ss%3A%2F%25@{address}/accounts/)\""
    ));
    let server = launch
        .config_line(&config)
        .start()
        .expect("the server starts");
    member_of(&server, &realm.system);
}
