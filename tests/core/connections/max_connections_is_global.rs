//! `max_connections` counts the connections of all shards. The broker accepts one too many, sends
//! an error and closes it. When a client closes, another one can connect.

use crate::support::actors::{QUIET, TEST_TIMEOUT, join};
use crate::support::{Launch, RawClient, wait_until};

const LIMIT: usize = 6;

on_1_2_and_4_shards!(the_limit_holds_over_all_shards);

fn the_limit_holds_over_all_shards(shards: u32) {
    let server = Launch::trunkline(shards)
        .flags(["--max_connections", &LIMIT.to_string()])
        .start()
        .expect("the server starts");
    // Until then the ports file may be open.
    assert!(server.logs_within("Server is ready", TEST_TIMEOUT));
    let files = server.open_files();
    for _ in 0..5 {
        let mut clients: Vec<_> = (0..LIMIT).map(|_| join(server.address())).collect();
        for _ in 0..4 {
            let mut rejected = server.connect();
            rejected.patience(TEST_TIMEOUT);
            let greeting = rejected.line().expect("it is greeted");
            assert!(greeting.starts_with(b"INFO {"));
            rejected.expect_line("-ERR 'maximum connections exceeded'");
            rejected.end().expect("the server closes the connection");
        }
        for client in &mut clients {
            client.sync().expect("the server answers");
        }
        // One closes, and another one connects.
        clients.pop();
        assert!(
            wait_until(TEST_TIMEOUT, || try_join(&server).is_some()),
            "room is made by those who leave"
        );
        drop(clients);
        let emptied = || server.open_files() <= files;
        assert!(wait_until(TEST_TIMEOUT, emptied), "all have gone");
    }
}

fn try_join(server: &crate::support::Server) -> Option<RawClient> {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT);
    client.line().ok()?;
    client
        .send(format!("CONNECT {QUIET}\r\n").as_bytes())
        .ok()?;
    client.sync().ok()?;
    Some(client)
}
