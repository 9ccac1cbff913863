//! The system account deletes all streams of an account.

use super::tools::*;
use crate::support::Launch;
use crate::support::jetstream::StoringServer;
use std::fs;

on_both_servers!(
    a_purge_deletes_the_streams_of_one_account,
    a_purge_removes_the_files_of_an_account_that_is_gone
);

const ACCOUNTS: &str = "
    accounts {
        A { jetstream: enabled, users: [{ user: a, password: p }] }
        B { jetstream: enabled, users: [{ user: b, password: p }] }
        SYS { users: [{ user: sys, password: p }] }
    }
    system_account: SYS";

fn with_streams(launch: Launch) -> StoringServer {
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    for (user, stream) in [("a", "S"), ("a", "T"), ("b", "S")] {
        fill(
            &mut server.client_of(user),
            stream,
            &stream.to_lowercase(),
            2,
        );
    }
    server
}

fn purge(server: &StoringServer, account: &str) {
    let answer = server
        .client_of("sys")
        .must(&format!("ACCOUNT.PURGE.{account}"), "");
    assert_eq!(
        answer["type"],
        "io.nats.jetstream.api.v1.account_purge_response"
    );
    assert_eq!(answer["initiated"], true);
    assert_eq!(entries(&streams_of(server, account)).len(), 0);
}

fn a_purge_deletes_the_streams_of_one_account(launch: Launch) {
    let mut server = with_streams(launch);
    // One stream is in use, one is not, and one is in memory.
    server.restart("INT");
    server.restart("INT");
    let mut client = server.client_of("a");
    assert_eq!(client.store("s", b"")["seq"], 3);
    client.add_stream("M", r#""storage":"memory""#);
    // Only the system account may ask.
    let mut other = server.client_of("b");
    other.send("$JS.API.ACCOUNT.PURGE.B", "nowhere", &[], b"");
    assert_eq!(other.state("S")["messages"], 2);
    purge(&server, "A");
    let info = client.must("INFO", "");
    assert!(info["streams"] == 0 && info["storage"] == 0, "{info}");
    fill(&mut client, "NEW", "s", 1);
    server.restart("INT");
    assert_eq!(server.client_of("a").must("STREAM.NAMES", "")["total"], 1);
    assert_eq!(server.client_of("b").state("S")["messages"], 2);
}

fn a_purge_removes_the_files_of_an_account_that_is_gone(launch: Launch) {
    let mut server = with_streams(launch);
    server.stop("INT");
    let store = server.store().join("jetstream");
    fs::rename(store.join("A"), store.join("GONE")).expect("an account");
    server.start_again();
    purge(&server, "GONE");
    purge(&server, "NEVER");
    assert_eq!(server.client_of("b").state("S")["messages"], 2);
}

#[test]
fn a_purge_deletes_the_streams_of_an_account_that_has_lost_jetstream() {
    let server = with_streams(Launch::trunkline(2));
    let with = format!(
        "{ACCOUNTS}\njetstream {{ store_dir: {:?} }}",
        server.store()
    );
    let without = with.replace("A { jetstream: enabled,", "A {");
    assert_eq!(server.server().reload(&without), Ok(true));
    purge(&server, "A");
    assert_eq!(server.server().reload(&with), Ok(true));
    let mut client = server.client_of("a");
    assert_eq!(client.must("STREAM.NAMES", "")["total"], 0);
    assert_eq!(client.request("t", &[], b"").status(), Some(503));
    fill(&mut client, "S", "s", 1);
}
