//! A reload in lame duck mode works, and lame duck mode goes on: no new clients are accepted,
//! existing ones are closed in time, and the process ends. (nats-server gets stuck in such a reload
//! and no longer reacts to signals.)

use crate::support::actors::{TEST_TIMEOUT, is_served, join};
use crate::support::{Launch, RawClient, Server};
use std::io;

on_1_2_and_4_shards!(
    the_reload_takes_effect_and_new_clients_are_refused,
    it_ends_in_time
);

fn rejects(server: &Server) {
    let rejected = RawClient::connect(server.address()).and_then(|mut late| late.line());
    let rejected = rejected.expect_err("new connections are refused");
    assert_ne!(rejected.kind(), io::ErrorKind::TimedOut, "{rejected}");
}

fn the_reload_takes_effect_and_new_clients_are_refused(shards: u32) {
    let times = "lame_duck_duration: 60s\nlame_duck_grace_period: 30s";
    let mut server = Launch::trunkline(shards)
        .config_line(&format!("{times}\nmax_payload: 100"))
        .start()
        .expect("the server starts");
    let mut clients: Vec<_> = (0..8).map(|_| join(server.address())).collect();
    let mut told = server.join(r#"{"verbose":false,"protocol":1}"#);
    told.patience(TEST_TIMEOUT)
        .sync()
        .expect("the server answers");
    server.signal("USR2").expect("the server runs");
    assert!(server.logs_within("Entering lame duck mode", TEST_TIMEOUT));
    let info = String::from_utf8(told.line().expect("the server greets")).expect("valid UTF-8");
    assert!(info.contains("\"ldm\":true"), "{info}");
    rejects(&server);

    assert_eq!(
        server.reload(&format!("{times}\nmax_payload: 50")),
        Ok(true)
    );
    assert_eq!(server.reload("max_payload {"), Ok(false));
    rejects(&server);
    for client in &mut clients {
        is_served(client).expect("the server answers");
        client.send(b"PUB a 51\r\n").expect("the server reads");
        client.expect_line("-ERR 'Maximum Payload Violation'");
        client.end().expect("the server closes the connection");
    }
    is_served(&mut told).expect("it has still time");
    let status = server
        .stop("INT", TEST_TIMEOUT)
        .expect("the server ends in time");
    assert_eq!(status.code(), Some(0));
}

fn it_ends_in_time(shards: u32) {
    let mut server = Launch::trunkline(shards)
        .flags([
            "--lame_duck_duration",
            "8s",
            "--lame_duck_grace_period",
            "7s",
        ])
        .config_line("max_payload: 100")
        .start()
        .expect("the server starts");
    let mut clients: Vec<_> = (0..12).map(|_| join(server.address())).collect();
    server.signal("USR2").expect("the server runs");
    assert!(server.logs_within("Entering lame duck mode", TEST_TIMEOUT));
    // The grace period is long enough for all of these on a busy machine.
    for payload in 101..120 {
        let config = format!("max_payload: {payload}");
        assert_eq!(server.reload(&config), Ok(true), "{}", server.log());
    }
    for client in &mut clients {
        while client.line().is_ok() {}
        assert!(client.has_ended(), "it is closed");
    }
    let status = server.exit_status(TEST_TIMEOUT).expect("it ends by itself");
    assert_eq!(status.code(), Some(0));
}
