//! WebSocket: the same on Trunkline, with one and with four shards, and on nats-server.

mod certificates;
mod conformance;
mod http2;
mod options;

use crate::support::actors::TEST_TIMEOUT;
use crate::support::http::get;
use crate::support::websocket::{WebSocket, request, response};
use crate::support::{Certificates, Launch, RawClient, Server};
use trunkline::wire::websocket::head::Opcode;

const QUIET: &str = r#"{"verbose":false,"protocol":1}"#;
const PLAIN: &str = "port: -1, host: 127.0.0.1, no_tls: true";

/// Runs `check` on all servers. `block` is the inside of the WebSocket block.
fn on_each(block: &str, more: &str, check: impl Fn(&Server, bool)) {
    let launches = [
        (Launch::trunkline(1), true),
        (Launch::trunkline(4), true),
        (
            Launch::nats_server().unwrap_or_else(|missing| panic!("{missing}")),
            false,
        ),
    ];
    for (launch, is_ours) in launches {
        let launch = launch
            .flags(["-m", "-1", "-D"])
            .config_line(&format!("websocket {{ {block} }}"))
            .config_line(more);
        let server = launch.start().unwrap_or_else(|error| panic!("{error}"));
        check(&server, is_ours);
    }
}

#[test]
fn messages_pass_between_all_kinds_of_clients() {
    on_each(PLAIN, "", |server, _| {
        let mut plain = server.join(QUIET);
        plain.send(b"SUB to.plain 1\r\n").expect("the server reads");
        plain.sync().expect("the server answers");
        let mut web = WebSocket::join(server.websocket(), "", QUIET);
        web.say("SUB to.web 7\r\nPING\r\n");
        assert_eq!(web.line(), "PONG");
        web.say("PUB to.plain 5\r\nhello\r\n");
        plain.expect_line("MSG to.plain 1 5");
        plain.expect_line("hello");
        let large = "x".repeat(200_000);
        plain
            .send(format!("PUB to.web {}\r\n{large}\r\n", large.len()).as_bytes())
            .expect("the server reads");
        assert_eq!(web.line(), "MSG to.web 7 200000");
        assert_eq!(web.line(), large);
    });
}

#[test]
fn expensive_frames_stay_whole_for_a_client_that_reads_late() {
    on_each(PLAIN, "write_deadline: \"2m\"", |server, _| {
        let mut web = WebSocket::join(server.websocket(), "", QUIET);
        web.say("SUB a 1\r\nPING\r\n");
        assert_eq!(web.line(), "PONG");
        let mut plain = server.join(QUIET);
        // More than the buffers of the sockets hold.
        let body = |number: u32| format!("{number:05}").repeat(40_000);
        for number in 0..60 {
            plain.publish("a", body(number).as_bytes());
        }
        plain.sync().expect("the server answers");
        for number in 0..60 {
            assert_eq!(web.line(), "MSG a 1 200000");
            assert!(web.line() == body(number), "message {number}");
        }
    });
}

#[test]
fn messages_may_be_cut_anywhere() {
    on_each(PLAIN, "", |server, _| {
        let mut web = WebSocket::join(server.websocket(), "", QUIET);
        let text = b"SUB a 1\r\nPUB a 2\r\nhi\r\nPING\r\n";
        web.send(Opcode::Text, false, &text[..3]);
        web.send(Opcode::Continuation, false, b"");
        web.send(Opcode::Ping, true, b"between");
        web.send(Opcode::Continuation, true, &text[3..11]);
        for byte in &text[11..] {
            web.send(Opcode::Binary, true, std::slice::from_ref(byte));
        }
        assert_eq!([(); 3].map(|()| web.line()), ["MSG a 1 2", "hi", "PONG"]);
        assert_eq!(web.pongs, [b"between"]);
    });
}

#[test]
fn compression_is_for_clients_that_ask() {
    let block = format!("{PLAIN}, compression: true");
    on_each(&block, "", |server, _| {
        let asks = "Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n";
        for agent in ["", "User-Agent: Mozilla/5.0\r\n"] {
            let mut web = WebSocket::join(server.websocket(), &format!("{asks}{agent}"), QUIET);
            web.say("SUB a 1\r\n");
            let text = "abc".repeat(20_000);
            web.say_compressed(&format!("PUB a {}\r\n{text}\r\n", text.len()));
            assert_eq!([(); 2].map(|()| web.line()), ["MSG a 1 60000", &text]);
        }
        let mut without = WebSocket::join(server.websocket(), "", QUIET);
        without.say_compressed("PING\r\n");
        without.end();
        let line = "compressed frame received without negotiated permessage-deflate";
        assert!(server.logs_within(line, TEST_TIMEOUT));
    });
}

/// The length is far beyond what Trunkline deflates in one turn.
#[test]
fn expensive_large_messages_arrive_whole_with_compression() {
    let block = format!("{PLAIN}, compression: true");
    on_each(&block, "write_deadline: \"2m\"", |server, _| {
        let subscribe = |subject: &str| {
            let asks = "Sec-WebSocket-Extensions: permessage-deflate\r\n";
            let mut web = WebSocket::join(server.websocket(), asks, QUIET);
            web.say(&format!("SUB {subject} 1\r\nPING\r\n"));
            assert_eq!(web.line(), "PONG");
            web
        };
        let text: String = (0..900).map(|n| format!("{n:05}").repeat(200)).collect();
        let mut plain = server.join(QUIET);
        let mut alone = subscribe("one");
        plain.publish("one", text.as_bytes());
        assert_eq!(alone.line(), "MSG one 1 900000");
        assert!(alone.line() == text);
        assert!(alone.message_bytes < 90_000, "{}", alone.message_bytes);
        let mut crowd = [(); 5].map(|()| subscribe("all"));
        plain.publish("all", text.as_bytes());
        plain.publish("all", b"end");
        for web in &mut crowd {
            assert_eq!(web.line(), "MSG all 1 900000");
            assert!(web.line() == text);
            assert_eq!([(); 2].map(|()| web.line()), ["MSG all 1 3", "end"]);
        }
    });
}

#[test]
fn requests_are_rejected_with_the_same_status() {
    on_each(PLAIN, "", |server, is_ours| {
        let address = server.websocket();
        let usual = request(address, "");
        let without = |header: &str| {
            let lines = usual.split_inclusive("\r\n");
            lines
                .filter(|line| !line.starts_with(header))
                .collect::<String>()
        };
        for (asked, status) in [
            (usual.replace("GET", "POST"), "405 Method Not Allowed"),
            (usual.replace("GET /", "GET /mqtt"), "404 Not Found"),
            (without("Upgrade"), "400 Bad Request"),
            (without("Connection"), "400 Bad Request"),
            (without("Sec-WebSocket-Key"), "400 Bad Request"),
            (usual.replace(": 13", ": 12"), "400 Bad Request"),
        ] {
            let mut raw = RawClient::connect(address).expect("the server accepts connections");
            raw.send(asked.as_bytes()).expect("the server reads");
            let head = response(&mut raw).expect("the server answers");
            assert!(
                head.starts_with(&format!("HTTP/1.1 {status}\r\n")),
                "{head}"
            );
            assert!(head.contains("Sec-Websocket-Version: 13\r\n"), "{head}");
        }
        let reason = "websocket handshake error: request method must be GET";
        assert!(server.logs_within(reason, TEST_TIMEOUT), "{is_ours}");
    });
}

#[test]
fn a_close_frame_is_answered() {
    on_each(PLAIN, "", |server, is_ours| {
        let mut web = WebSocket::join(server.websocket(), "", QUIET);
        web.send(Opcode::Close, true, b"\x03\xe8bye");
        assert_eq!(web.end().as_deref(), Some(&b"\x03\xe8bye"[..]));
        let mut rude = WebSocket::join(server.websocket(), "", QUIET);
        rude.send(Opcode::Continuation, true, b"PING\r\n");
        let farewell = rude.end();
        // nats-server mostly closes before it has sent this frame.
        let expected = b"\x03\xeainvalid continuation frame";
        assert!(farewell.is_some() || !is_ours);
        assert!(farewell.is_none_or(|farewell| farewell == expected));
        let line = "read error: invalid continuation frame";
        assert!(server.logs_within(line, TEST_TIMEOUT));
    });
}

#[test]
fn pages_show_how_clients_have_come() {
    on_each(PLAIN, "", |server, _| {
        let forwarded = "X-Forwarded-For: 192.0.2.7\r\n";
        let _web = WebSocket::join(server.websocket(), forwarded, QUIET);
        let _plain = server.join(QUIET);
        let connz = get(server.monitor(), "/connz?sort=cid")
            .expect("a page")
            .json();
        let kinds = [0, 1].map(|place| connz["connections"][place]["type"].clone());
        assert_eq!(kinds, ["websocket", "nats"]);
        assert_eq!(connz["connections"][0]["ip"], "127.0.0.1");
        let varz = get(server.monitor(), "/varz").expect("a page").json();
        let expected = serde_json::json!({
            "host": "127.0.0.1", "port": server.websocket().port(), "no_tls": true,
        });
        assert_eq!(varz["websocket"], expected);
        assert!(server.logs_within(" - wid:", TEST_TIMEOUT));
        assert!(server.log().contains("192.0.2.7/127.0.0.1:"));
        let address = server.websocket();
        let line = format!("Listening for websocket clients on ws://{address}");
        assert!(server.log().contains(&line), "{}", server.log());
    });
}

#[test]
fn info_names_the_listener() {
    on_each(PLAIN, "", |server, _| {
        let mut web = WebSocket::connect(server.websocket(), "");
        let line = web.line();
        let info: serde_json::Value =
            serde_json::from_str(line.trim_start_matches("INFO ")).expect("JSON");
        assert_eq!(info["host"], "127.0.0.1");
        assert_eq!(info["port"], server.websocket().port());
        assert!(info.get("tls_required").is_none(), "{info}");
    });
}

/// Whether a client with these headers and options is let in.
fn is_let_in(server: &Server, headers: &str, options: &str) -> bool {
    let mut web = WebSocket::connect(server.websocket(), headers);
    web.line();
    web.say(&format!("CONNECT {options}\r\nPING\r\n"));
    web.try_line().is_ok_and(|line| line == "PONG")
}

#[test]
fn cookies_and_users_of_the_listener_log_in() {
    let block = format!("{PLAIN}, user_cookie: u, pass_cookie: p, token_cookie: t");
    let users = "authorization { users: [
        {user: ann, password: a, allowed_connection_types: [WEBSOCKET]}
        {user: bob, password: b, allowed_connection_types: [STANDARD]} ] }";
    on_each(&block, users, |server, _| {
        let cookies = "Cookie: u=ann; p=a\r\n";
        assert!(is_let_in(server, cookies, QUIET));
        assert!(!is_let_in(server, "Cookie: u=ann; p=b\r\n", QUIET));
        assert!(!is_let_in(server, "", QUIET));
        let as_ann = r#"{"verbose":false,"user":"ann","pass":"a"}"#;
        let as_bob = r#"{"verbose":false,"user":"bob","pass":"b"}"#;
        assert!(is_let_in(server, "", as_ann));
        assert!(!is_let_in(server, "", as_bob), "not by WebSocket");
        assert!(!is_let_in(server, cookies, as_bob), "CONNECT comes first");
    });
    let own = format!("{PLAIN}, authorization {{ token: web }}");
    on_each(&own, "authorization { token: all }", |server, _| {
        let with = |token| format!(r#"{{"verbose":false,"auth_token":"{token}"}}"#);
        assert!(is_let_in(server, "", &with("web")));
        assert!(!is_let_in(server, "", &with("all")));
        server.join(&with("all"));
    });
    let named = format!("{PLAIN}, no_auth_user: ann");
    on_each(&named, users, |server, _| {
        assert!(is_let_in(server, "", QUIET));
        let mut plain = server.connect();
        plain.line().expect("INFO");
        plain
            .send(format!("CONNECT {QUIET}\r\n").as_bytes())
            .expect("the server reads");
        plain.expect_line("-ERR 'Authorization Violation'");
    });
}

#[test]
fn only_pages_from_allowed_origins_may_connect() {
    let block = format!("{PLAIN}, allowed_origins: [\"https://a.example\"]");
    on_each(&block, "", |server, _| {
        let address = server.websocket();
        for (origin, status) in [
            ("Origin: https://a.example\r\n", "101 "),
            ("", "101 "),
            ("Origin: https://b.example\r\n", "403 Forbidden"),
        ] {
            let mut raw = RawClient::connect(address).expect("the server accepts connections");
            raw.send(request(address, origin).as_bytes())
                .expect("the server reads");
            let head = response(&mut raw).expect("the server answers");
            assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        }
    });
}

#[test]
fn tls_comes_before_the_request() {
    let certificates = Certificates::create();
    let block = format!("port: -1, host: 127.0.0.1, {}", certificates.block(""));
    on_each(&block, "", |server, _| {
        let address = server.websocket();
        let mut raw = RawClient::connect(address).expect("the server accepts connections");
        raw.secure(&certificates.client(), "localhost")
            .expect("a handshake");
        let mut web = WebSocket::over(raw, address, "");
        let line = web.line();
        assert!(line.contains("\"tls_required\":true"), "{line}");
        web.say(&format!("CONNECT {QUIET}\r\nSUB a 1\r\nPUB a 2\r\nhi\r\n"));
        assert_eq!([(); 2].map(|()| web.line()), ["MSG a 1 2", "hi"]);
        web.send(Opcode::Close, true, b"\x03\xe8");
        assert_eq!(web.end().as_deref(), Some(&b"\x03\xe8"[..]));
    });
}

/// Limits that nats-server does not have, or has without a default.
#[test]
fn requests_and_answers_have_limits() {
    let start = |timeout: &str| {
        let block = format!("websocket {{ {PLAIN}, handshake_timeout: {timeout} }}");
        let launch = Launch::trunkline(1).config_line(&block);
        launch.start().unwrap_or_else(|error| panic!("{error}"))
    };
    let hasty = start("300ms");
    let mut silent = RawClient::connect(hasty.websocket()).expect("the server accepts connections");
    silent.end().expect("the server does not wait for ever");

    let server = start("60");
    let address = server.websocket();
    let mut long = RawClient::connect(address).expect("the server accepts connections");
    let header = format!("X: {}\r\n", "x".repeat(64 << 10));
    long.send(request(address, &header).as_bytes())
        .expect("the server reads");
    let head = response(&mut long).expect("the server answers");
    assert!(head.starts_with("HTTP/1.1 431 "), "{head}");
    // A client that pings and does not read gets one answer, and not the server's memory.
    let mut flood = WebSocket::join(address, "", QUIET);
    let before = server.resident_kib();
    for _ in 0..200_000 {
        flood.send(Opcode::Ping, true, b"");
    }
    flood.say("PING\r\n");
    assert_eq!(flood.line(), "PONG");
    assert!(server.resident_kib() < before + 20_000);
}
