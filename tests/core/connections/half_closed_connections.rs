//! A client may close its sending direction after its last line. It still gets all answers before
//! the broker closes the connection, on every listener. If it does not read, the broker waits for a
//! limited time.

use crate::core::tls::tls_carries_everything::say_hello;
use crate::support::actors::{QUIET, TEST_TIMEOUT, join, subscribe, write_publish};
use crate::support::{Certificates, Folder, Launch, RawClient, wait_until};
use rustls::version::{TLS12, TLS13};
use std::io::{BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

on_both_servers!(
    the_last_line_is_answered,
    a_health_check_gets_its_pong,
    a_bad_line_is_answered,
    messages_before_the_end_are_delivered,
    a_backlog_is_sent_to_a_client_that_reads,
    the_session_ends_with_the_last_line,
    a_line_after_a_proxy_header_is_answered,
    a_line_over_tls_is_answered,
);
on_1_2_and_4_shards!(
    a_line_over_a_unix_socket_is_answered,
    expensive_a_client_that_does_not_read_is_closed,
    a_password_is_compared_first,
);

/// Sends `words`, closes the sending direction, and reads to the end.
fn last_words(client: &mut RawClient, words: &[u8]) -> String {
    client.patience(TEST_TIMEOUT);
    client.send(words).expect("the server reads");
    client.finish_sending().expect("the connection is open");
    rest(client)
}

/// Reads everything up to a proper end.
fn rest(client: &mut RawClient) -> String {
    let mut heard = Vec::new();
    loop {
        match client.line() {
            Ok(line) => heard.extend(line),
            Err(_) if client.has_ended() => break,
            Err(error) => panic!(
                "no end after {:?}: {error}",
                String::from_utf8_lossy(&heard)
            ),
        }
    }
    String::from_utf8(heard).expect("valid UTF-8")
}

fn conversation() -> String {
    format!("CONNECT {QUIET}\r\nSUB a 1\r\nPUB a 2\r\nhi\r\nPING\r\n")
}

const ANSWER: &str = "MSG a 1 2\r\nhi\r\nPONG\r\n";

fn the_last_line_is_answered(launch: Launch) {
    let server = launch.start().expect("the server starts");
    for _ in 0..20 {
        let heard = last_words(&mut server.connect(), conversation().as_bytes());
        let (greeting, answer) = heard.split_once("\r\n").expect("the server greets");
        assert!(greeting.starts_with("INFO {"), "{greeting}");
        assert_eq!(answer, ANSWER);
    }
}

fn a_health_check_gets_its_pong(launch: Launch) {
    let server = launch.start().expect("the server starts");
    for _ in 0..20 {
        let heard = last_words(&mut server.connect(), b"PING\n");
        assert!(heard.ends_with("\r\nPONG\r\n"), "{heard}");
    }
}

fn a_bad_line_is_answered(launch: Launch) {
    let server = launch.start().expect("the server starts");
    for _ in 0..20 {
        let heard = last_words(&mut server.connect(), b"PING\r\nNONSENSE\r\n");
        let wanted = "\r\nPONG\r\n-ERR 'Unknown Protocol Operation'\r\n";
        assert!(heard.ends_with(wanted), "{heard}");
    }
}

fn messages_before_the_end_are_delivered(launch: Launch) {
    let server = launch.start().expect("the server starts");
    let mut reader = join(server.address());
    subscribe(&mut reader, "a 1");
    for round in 0..20 {
        let mut words = format!("CONNECT {QUIET}\r\n").into_bytes();
        for number in 0..100 {
            write_publish(&mut words, "a", format!("{round}.{number}").as_bytes());
        }
        // The last message is incomplete, and must not arrive.
        words.extend_from_slice(b"PUB a 5\r\nnev");
        last_words(&mut server.connect(), &words);
        for number in 0..100 {
            let message = reader.message().expect("a message arrives");
            assert_eq!(message.body, format!("{round}.{number}").as_bytes());
        }
    }
    reader.sync().expect("the server answers");
}

fn a_backlog_is_sent_to_a_client_that_reads(launch: Launch) {
    const MESSAGES: usize = 300;
    let server = launch.start().expect("the server starts");
    let mut reader = join(server.address());
    subscribe(&mut reader, "a 1");
    let mut writer = join(server.address());
    let payload = [b'x'; 60_000];
    let mut words = Vec::new();
    for _ in 0..MESSAGES {
        write_publish(&mut words, "a", &payload);
    }
    writer.send(&words).expect("the server reads");
    writer.sync().expect("the server answers");
    reader.finish_sending().expect("the connection is open");
    // The client reads with pauses that are shorter than the broker's time limit.
    reader.patience(TEST_TIMEOUT);
    for number in 0..MESSAGES {
        if number % 100 == 0 {
            std::thread::sleep(Duration::from_millis(300));
        }
        let message = reader.message().expect("a message arrives");
        assert!(message.body == payload, "message {number}");
    }
    reader.end().expect("the server closes the connection");
}

fn the_session_ends_with_the_last_line(launch: Launch) {
    let server = launch.start().expect("the server starts");
    let mut reader = join(server.address());
    subscribe(&mut reader, "a 1");
    reader.finish_sending().expect("the connection is open");
    reader
        .end()
        .expect("closed, although it might have waited for messages");
}

fn a_line_after_a_proxy_header_is_answered(launch: Launch) {
    let server = launch.config_line("proxy_protocol: true").start();
    let server = server.expect("the server starts");
    for header in ["PROXY TCP4 192.0.2.7 192.0.2.8 50000 4222\r\n", ""] {
        for _ in 0..10 {
            let words = header.to_owned() + &conversation();
            let heard = last_words(&mut server.connect(), words.as_bytes());
            assert!(heard.ends_with(ANSWER), "{heard}");
        }
    }
}

fn a_line_over_tls_is_answered(launch: Launch) {
    let certificates = Certificates::create();
    let server = launch.config_line(&certificates.block("")).start();
    let server = server.expect("the server starts");
    for version in [&TLS12, &TLS13] {
        let config = certificates.client_of(&[version], None);
        for says_goodbye in [true, false] {
            let mut client = server.connect();
            client.patience(TEST_TIMEOUT);
            client.line().expect("the server greets");
            client
                .secure(&config, "localhost")
                .expect("the handshake succeeds");
            say_hello(&mut client);
            subscribe(&mut client, "a 1");
            let mut words = client.seal(b"PUB a 2\r\nhi\r\nPING\r\n");
            if says_goodbye {
                client.tls().send_close_notify();
                words.extend(client.seal(b""));
            }
            client.stream().write_all(&words).expect("the server reads");
            client.finish_sending().expect("the connection is open");
            assert_eq!(rest(&mut client), ANSWER);
        }
    }
}

fn a_line_over_a_unix_socket_is_answered(shards: u32) {
    let folder = Folder::create().expect("the folder is created");
    let path = folder.path().join("nats.sock");
    let server = Launch::trunkline(shards).config_line(&format!("unix_socket: {path:?}"));
    let _server = server.start().expect("the server starts");
    for _ in 0..20 {
        let mut stream = UnixStream::connect(&path).expect("the server listens");
        stream
            .set_read_timeout(Some(TEST_TIMEOUT))
            .expect("the option is set");
        stream
            .write_all(conversation().as_bytes())
            .expect("the server reads");
        stream
            .shutdown(Shutdown::Write)
            .expect("the connection is open");
        let mut heard = String::new();
        let mut reader = BufReader::new(stream);
        reader.read_to_string(&mut heard).expect("an orderly end");
        assert!(heard.ends_with(ANSWER), "{heard}");
    }
}

fn expensive_a_client_that_does_not_read_is_closed(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let mut writer = join(server.address());
    let base = server.open_files();
    let mut reader = join(server.address());
    subscribe(&mut reader, "a 1");
    let mut words = Vec::new();
    for _ in 0..500 {
        write_publish(&mut words, "a", &[b'x'; 60_000]);
    }
    writer.send(&words).expect("the server reads");
    writer.sync().expect("the server answers");
    let start = Instant::now();
    reader.finish_sending().expect("the connection is open");
    let is_gone = || server.open_files() <= base;
    assert!(wait_until(TEST_TIMEOUT, is_gone), "it keeps its descriptor");
    // The broker's second counts from the start of a turn, which may be before `start`.
    assert!(
        start.elapsed() >= Duration::from_millis(500),
        "it had a moment to read: {:?}",
        start.elapsed()
    );
    writer.sync().expect("the server answers");
}

fn a_password_is_compared_first(shards: u32) {
    // bcrypt of "token"
    let hash = "$2a$04$ABCDEFGHIJKLMNOPQRSTUuP3mQpqkDUOKyOo18uiXDuj5lsylhKoO";
    let server = Launch::trunkline(shards)
        .config_line(&format!("authorization {{ token: \"{hash}\" }}"))
        .start()
        .expect("the server starts");
    let words = format!(
        "CONNECT {{\"verbose\":false,\"auth_token\":\"token\"}}\r\n{}",
        "SUB a 1\r\nPUB a 2\r\nhi\r\nPING\r\n"
    );
    for _ in 0..5 {
        let heard = last_words(&mut server.connect(), words.as_bytes());
        assert!(heard.ends_with(ANSWER), "{heard}");
    }
}
