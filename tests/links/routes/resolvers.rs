//! The full resolvers of a cluster keep their accounts in step.

use super::claims::{Operator, file_of, try_join};
use crate::links::mesh::Kind::{NatsServer, Trunkline};
use crate::links::mesh::{Config, Mesh, poll};
use crate::support::tokens::token;
use crate::support::{Folder, RawClient, wait_until};
use nkeys::KeyPair;
use serde_json::json;
use std::fs;
use std::time::Duration;

/// Sends a request, and expects a text in the answer of each.
fn tell_all(admin: &mut RawClient, subject: &str, body: &str, expected: &str) {
    admin.publish(&format!("{subject} answer"), body.as_bytes());
    for _ in 0..3 {
        let answer = admin.message().expect("an answer of each server").body;
        let answer = String::from_utf8_lossy(&answer);
        assert!(answer.contains(expected), "{answer}");
    }
}

/// Waits until the services of all three servers hear this client.
fn await_services(mut admin: RawClient) {
    admin.subscribe("present.*");
    let mut round = 0;
    assert!(poll(|| {
        round += 1;
        let inbox = format!("present.{round}");
        admin.publish(&format!("$SYS.REQ.CLAIMS.LIST {inbox}"), b"");
        admin.patience(Duration::from_millis(100 * round));
        let answers = std::iter::from_fn(|| admin.message().ok());
        answers.filter(|one| one.subject == inbox).take(3).count() == 3
    }));
}

#[test]
fn pushes_and_deletions_reach_all_and_a_missing_token_is_looked_up() {
    let operator = Operator::new();
    for kinds in [
        [Trunkline(2), Trunkline(1), Trunkline(3)],
        [NatsServer, Trunkline(2), NatsServer],
    ] {
        let [pushed, missed, forged, unknown] = [(); 4].map(|()| KeyPair::new_account());
        let folders = [(); 3].map(|()| Folder::create().expect("a folder"));
        let resolver = r#"type: full, allow_delete: true, interval: "1h""#;
        let configs = folders.each_ref().map(|one| operator.config(resolver, one));
        let mesh = Mesh::start(&kinds, |index| Config::more(&configs[index]));
        mesh.await_links(4);
        let has = |account, index: usize| file_of(account, &folders[index]).exists();
        let join = |server| try_join(server, &operator.system).expect("the system account");
        mesh.servers.iter().map(join).for_each(await_services);
        let mut admin = join(&mesh.servers[2]);
        admin.subscribe("answer");

        let push = operator.token_of(&pushed, -1, 1);
        tell_all(&mut admin, "$SYS.REQ.CLAIMS.UPDATE", &push, "jwt updated");
        assert!((0..3).all(|index| has(&pushed, index)), "{kinds:?}");
        let mut client = try_join(&mesh.servers[1], &pushed).expect("the new account");

        // Each server lacks a token that only its neighbour has.
        for (index, server) in mesh.servers.iter().enumerate() {
            let account = if index == 1 {
                &missed
            } else {
                &KeyPair::new_account()
            };
            let file = file_of(account, &folders[(index + 1) % 3]);
            fs::write(file, operator.token_of(account, -1, 1)).expect("a file");
            assert!(poll(|| try_join(server, account).is_some()), "{kinds:?}");
        }
        assert!(has(&missed, 1), "{kinds:?}");
        let untrusted = Operator::new().token_of(&forged, -1, 1);
        fs::write(file_of(&forged, &folders[0]), untrusted).expect("a file");
        for account in [&forged, &unknown] {
            assert!(try_join(&mesh.servers[1], account).is_none(), "{kinds:?}");
            assert!(!has(account, 1), "{kinds:?}");
        }

        let list = json!({"accounts": [pushed.public_key()]});
        let deletion = token(&operator.key, &operator.key, "generic", list, json!({}));
        tell_all(&mut admin, "$SYS.REQ.CLAIMS.DELETE", &deletion, "deleted 1");
        assert!(poll(|| client.sync().is_err()), "{kinds:?}");
        // Another shard may hear of the deletion a moment later.
        let is_rejected = || try_join(&mesh.servers[1], &pushed).is_none();
        assert!(poll(is_rejected), "{kinds:?}");
        assert!(!(0..3).any(|index| has(&pushed, index)), "{kinds:?}");
    }
}

#[test]
fn a_server_that_deletes_later_does_not_bring_an_account_back() {
    let operator = Operator::new();
    let account = KeyPair::new_account();
    let folders = [(); 3].map(|()| Folder::create().expect("a folder"));
    let resolver = r#"type: full, allow_delete: true, interval: "1h""#;
    let configs = folders.each_ref().map(|one| operator.config(resolver, one));
    let mesh = Mesh::start(&[Trunkline(1); 3], |index| Config::more(&configs[index]));
    mesh.await_links(4);
    let join = |server| try_join(server, &operator.system).expect("the system account");
    mesh.servers.iter().map(join).for_each(await_services);
    let mut admin = join(&mesh.servers[0]);
    admin.subscribe("answer");
    let push = operator.token_of(&account, -1, 1);
    tell_all(&mut admin, "$SYS.REQ.CLAIMS.UPDATE", &push, "jwt updated");

    let list = json!({"accounts": [account.public_key()]});
    let deletion = token(&operator.key, &operator.key, "generic", list, json!({}));
    tell_all(&mut admin, "$SYS.REQ.CLAIMS.DELETE", &deletion, "deleted 1");
    // As if the order had not reached the third server yet.
    fs::write(file_of(&account, &folders[2]), &push).expect("a file");
    // A server looks for a missing account once a second.
    let gets_in = || try_join(&mesh.servers[1], &account).is_some();
    assert!(!wait_until(Duration::from_millis(2500), gets_in));
    assert!(!file_of(&account, &folders[1]).exists());

    tell_all(&mut admin, "$SYS.REQ.CLAIMS.UPDATE", &push, "jwt updated");
    assert!(gets_in(), "the operator may push it again");
}
