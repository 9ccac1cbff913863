//! An update that lowers a limit removes only what the discard policy allows.

use super::{assert_rejected, assert_stored, update};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;

on_both_servers!(
    discard_new_keeps_messages_beyond_a_lowered_limit,
    sealing_with_a_lower_limit_keeps_all_messages,
);

fn discard_new_keeps_messages_beyond_a_lowered_limit(launch: Launch) {
    let mut server = StoringServer::start(launch);
    let mut client = server.client();
    let mut in_files = Vec::new();
    let limits = [r#""max_msgs":2"#, r#""max_bytes":100"#];
    for (number, limit) in limits.into_iter().enumerate() {
        for retention in ["limits", "interest", "workqueue"] {
            for storage in ["file", "memory"] {
                let name = format!("{retention}_{storage}_{number}");
                let fields = format!(r#""retention":"{retention}","storage":"{storage}""#);
                client.add_stream(&name, &format!(r#"{fields},"discard":"new""#));
                client.add_consumer(&name, "c", r#""ack_policy":"explicit""#);
                for _ in 0..5 {
                    assert_stored(&client.store(&name, b"0123456789"));
                }
                let lowered = format!(r#"{fields},"discard":"new",{limit}"#);
                let answer = update(&mut client, &name, &lowered);
                assert_eq!(answer["state"]["messages"], 5, "{name}");
                assert_rejected(&client.store(&name, b"0123456789"), 10077);
                assert_eq!(client.state(&name)["messages"], 5, "{name}");
                if storage == "file" {
                    in_files.push((name, format!(r#"{fields},"discard":"old",{limit}"#)));
                }
            }
        }
    }
    server.restart("INT");
    let mut client = server.client();
    for (name, discarding_old) in in_files {
        assert_eq!(client.state(&name)["messages"], 5, "{name}");
        update(&mut client, &name, &discarding_old);
        let left = client.state(&name)["messages"].as_u64();
        assert!(matches!(left, Some(1 | 2)), "{name} has {left:?}");
    }
}

fn sealing_with_a_lower_limit_keeps_all_messages(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""discard":"old""#);
    for _ in 0..5 {
        assert_stored(&client.store("S", b"x"));
    }
    update(&mut client, "S", r#""sealed":true,"max_msgs":2"#);
    assert_eq!(client.state("S")["messages"], 5);
}
