//! Without free file descriptors, the broker refuses new connections with a log line, and serves
//! existing ones. When some of them close, it accepts new ones again. Monitoring works all the
//! time.

use crate::support::actors::{QUIET, TEST_TIMEOUT, is_served, join, subscribe};
use crate::support::{Launch, RawClient, Server, http, wait_until};
use std::io;

/// Descriptors for connections, in addition to the broker's own.
const ROOM: usize = 30;
const TOO_MANY: usize = 20;

on_1_2_and_4_shards!(only_new_connections_are_refused);

fn only_new_connections_are_refused(shards: u32) {
    let own = Launch::trunkline(shards)
        .flags(["-m", "-1"])
        .start()
        .expect("the server starts")
        .open_files();
    let limit = own + ROOM;
    let mut server = Launch::trunkline(shards)
        .flags(["-m", "-1"])
        .prelude(&format!("ulimit -n {limit}"))
        .start()
        .expect("a server with few descriptors");
    let mut first = join(server.address());
    let mut second = join(server.address());
    subscribe(&mut first, "talk 1");
    let mut served = Vec::new();
    while let Some(client) = try_join(&server) {
        served.push(client);
        assert!(served.len() <= ROOM, "the limit does not hold");
    }
    assert!(
        served.len() >= ROOM / 2,
        "only {} were served",
        served.len()
    );
    let waiting: Vec<_> = (0..TOO_MANY).map(|_| server.connect()).collect();
    assert!(
        server.logs_within("Accept Error (Too many open files", TEST_TIMEOUT),
        "the log tells it: {}",
        server.log()
    );
    // The broker closes them instead of letting them wait. (The last served client may have taken
    // the last descriptor but one.)
    let told = || waiting.iter().filter(|client| is_closed(client)).count();
    assert!(
        wait_until(TEST_TIMEOUT, || told() + 1 >= TOO_MANY),
        "only {} of {TOO_MANY} were refused",
        told()
    );
    assert!(
        server
            .log()
            .contains(&format!("raise `ulimit -n`, which is {limit}"))
    );
    let metrics = http::get(server.monitor(), "/metrics").expect("an answer arrives");
    assert!(
        metrics
            .text()
            .contains(r#"outcome="refused_connection",reason="descriptors""#)
    );
    for page in ["/healthz", "/metrics", "/varz", "/connz"] {
        let reply = http::get(server.monitor(), page).expect("an answer arrives");
        assert_eq!(reply.status, 200, "{page}");
    }
    for round in 0..50 {
        second
            .send(format!("PUB talk 2\r\n{:02}\r\n", round).as_bytes())
            .expect("the server reads");
        let message = first.message().expect("those who are there are served");
        assert_eq!(message.body, format!("{round:02}").into_bytes());
    }
    for client in &mut served {
        is_served(client).expect("those who are there are served");
    }
    drop(waiting);
    served.truncate(2);
    let served_again = || try_join(&server).is_some();
    assert!(
        wait_until(TEST_TIMEOUT, served_again),
        "when some have left, new ones are served"
    );
    assert!(server.is_running());
}

/// Connects, if the broker accepts and serves the connection.
fn try_join(server: &Server) -> Option<RawClient> {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT).line().ok()?;
    client
        .send(format!("CONNECT {QUIET}\r\n").as_bytes())
        .ok()?;
    client.sync().ok()?;
    Some(client)
}

fn is_closed(client: &RawClient) -> bool {
    let stream = client.stream();
    stream.set_nonblocking(true).expect("the option is set");
    let peeked = stream.peek(&mut [0]);
    match peeked {
        Ok(count) => count == 0,
        Err(error) => error.kind() == io::ErrorKind::ConnectionReset,
    }
}
