//! HTTP/2 on the HTTPS port: simultaneous requests, and connections without progress.

use crate::operations::monitor::http2_client::Http2Client;
use crate::support::actors::{Bystanders, TEST_TIMEOUT, join};
use crate::support::{Certificates, Launch, Server};
use std::time::Duration;

fn monitored(certificates: &Certificates) -> Server {
    Launch::trunkline(2)
        .flags(["-ms", "-1"])
        .config_line(&certificates.block(""))
        .config_line("allow_non_tls: true")
        .start()
        .expect("the server starts")
}

#[test]
fn requests_on_one_connection_are_answered_together() {
    let certificates = Certificates::create();
    let server = monitored(&certificates);
    let _clients: Vec<_> = (0..20).map(|_| join(server.address())).collect();
    let mut client = Http2Client::connect(server.monitor(), &certificates.client())
        .expect("the server accepts connections");
    for _ in 0..3 {
        let pages = [
            "/connz?subs=1",
            "/varz",
            "/nothing",
            "/healthz",
            "/connz?limit=x",
        ];
        let replies = client.get(&pages).expect("replies");
        let statuses: Vec<u16> = replies.iter().map(|(status, _)| *status).collect();
        assert_eq!(statuses, [200, 200, 404, 200, 400]);
        let connz: serde_json::Value = serde_json::from_str(&replies[0].1).expect("valid JSON");
        assert_eq!(connz["total"], 20);
    }
    assert_eq!(client.head("/varz").expect("a reply"), 0);
}

#[test]
fn expensive_a_connection_without_progress_is_closed() {
    let certificates = Certificates::create();
    let server = monitored(&certificates);
    let mut many = join(server.address());
    let long = "x".repeat(500);
    let said: String = (0..2000)
        .map(|sid| format!("SUB {long}.{sid} {sid}\r\n"))
        .collect();
    many.send(said.as_bytes()).expect("the server reads");
    many.sync().expect("the server answers");
    let bystanders = Bystanders::start(server.address());
    let connect = || Http2Client::connect(server.monitor(), &certificates.client());
    let idle = connect().expect("one");
    let slow = connect().expect("another");
    // These fail only if the server never closes the connection.
    slow.starve("/connz?subs=detail", TEST_TIMEOUT * 3)
        .expect("a client that does not read is closed");
    idle.rest(TEST_TIMEOUT * 3)
        .expect("an idle client is closed");
    // A connection with progress stays open.
    let mut watcher = connect().expect("a third");
    watcher
        .watch("/dashboard/events", Duration::from_secs(25))
        .expect("events go on");
    bystanders.finish();
}
