//! A server that stops tells the clients that wait for messages.

use super::tools::PATIENCE;
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, wait_until};

on_both_servers!(waiting_pulls_hear_of_the_stop);

fn waiting_pulls_hear_of_the_stop(launch: Launch) {
    let mut server = StoringServer::start(launch);
    let mut admin = server.client();
    admin.add_stream("S", r#""subjects":["s"]"#);
    admin.add_consumer("S", "c", r#""ack_policy":"explicit""#);
    // At least one on each shard.
    let mut clients = [(); 4].map(|()| server.client());
    for client in &mut clients {
        client.pull("S", "c", r#"{"batch":1}"#);
    }
    assert!(wait_until(
        PATIENCE,
        || admin.consumer("S", "c")["num_waiting"] == 4
    ));
    server.stop("TERM");
    for client in &mut clients {
        let headers = client.next().headers();
        assert!(
            headers.starts_with("NATS/1.0 409 Server Shutdown"),
            "{headers}"
        );
    }
}
