//! The console's own port: its pages, its login, and the requests that it refuses.

use super::{WITHIN, block_on, http2, start};
use crate::support::websocket::{WebSocket, frame, request, response};
use crate::support::{Certificates, Launch, RawClient, Server, http, wait_until};
use hyper::body::Body;
use hyper::ext::Protocol;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use trunkline::wire::websocket::head::{FrameHeader, Opcode};

const QUIET: &str = r#"{"verbose":false}"#;

fn with_console(config: &str) -> (Server, SocketAddr) {
    let server = start(Launch::trunkline(1), config);
    let address = server.listener("console");
    (server, address)
}

/// `headers` has no line end after its last line.
fn get(address: SocketAddr, path: &str, headers: &str) -> http::Reply {
    let mut stream = TcpStream::connect(address).expect("a connection");
    let head = format!("GET {path} HTTP/1.0\r\n{headers}\r\n\r\n");
    stream.write_all(head.as_bytes()).expect("the server reads");
    http::receive(&mut stream).expect("a reply")
}

/// The statuses of a list and of a login, for a request with these headers.
fn statuses(address: SocketAddr, headers: &str) -> (u16, u16) {
    let login = request(address, "").replace(&format!("Host: {address}"), headers);
    let mut raw = RawClient::connect(address).expect("a connection");
    raw.send(login.as_bytes()).expect("the server reads");
    let head = response(&mut raw).expect("a response");
    let login = http::parse(head.as_bytes()).expect("a response");
    let list = get(address, "/dashboard/list?of=servers", headers);
    (list.status, login.status)
}

/// The server's answer to `CONNECT` and `PING`.
fn log_in(mut socket: WebSocket, options: &str) -> String {
    assert!(socket.line().starts_with("INFO {"));
    socket.say(&format!("CONNECT {options}\r\nPING\r\n"));
    socket.line()
}

#[test]
fn one_flag_gives_the_pages_and_the_login_to_this_machine() {
    let launch = Launch::trunkline(2).flags(["--console", "-1"]);
    let server = start(launch, "no_system_account: true");
    let address = server.listener("console");
    assert!(server.logs_within(&format!("http://127.0.0.1:{}", address.port()), WITHIN));
    let page = |path| get(address, path, "Host: localhost");
    assert_eq!(page("/").header("location"), Some("/dashboard"));
    assert!(page("/dashboard").text().contains(r#"data-guests="true""#));
    assert_eq!(page("/dashboard/login.js").status, 200);
    let list = page("/dashboard/list?of=servers");
    assert_eq!(list.json()["total"], 1);
    assert_eq!(list.header("access-control-allow-origin"), None);
    assert_eq!(page("/varz").status, 404);

    let mut browser = WebSocket::join(address, "", QUIET);
    browser.say("SUB a 1\r\nPING\r\n");
    assert_eq!(browser.line(), "PONG");
    server.join(QUIET).publish_and_sync("a", b"hello");
    assert_eq!([browser.line(), browser.line()], ["MSG a 1 5", "hello"]);
}

#[test]
fn other_sites_are_rejected_until_a_reload_lists_them() {
    let (server, address) = with_console("console: -1\nhttp: '127.0.0.1:-1'");
    let own = format!("Host: {address}\r\nOrigin: http://{address}");
    assert_eq!(statuses(address, &own), (200, 101));
    let proxied = "Host: console.example\r\nOrigin: https://console.example";
    let foreign = [
        "Host: other.example\r\nOrigin: http://other.example".to_owned(),
        "Host: other.example".to_owned(),
        format!("Host: {address}\r\nHost: other.example"),
        format!("Host: {address}\r\nOrigin: http://other.example"),
        format!("Host: {address}\r\nOrigin: null"),
        format!("{own}\r\nOrigin: http://other.example"),
    ];
    assert_eq!(statuses(address, proxied), (403, 403));
    let rejected = get(address, "/dashboard", proxied);
    assert!(rejected.text().contains("allowed_origins"), "{rejected:?}");

    let listed = "console { listen: -1, allowed_origins: 'https://console.example' }";
    let reloaded = server.reload(&format!("{listed}\nhttp: '127.0.0.1:-1'"));
    assert_eq!(reloaded, Ok(true));
    assert_eq!(statuses(address, proxied), (200, 101));
    for headers in &foreign {
        assert_eq!(statuses(address, headers), (403, 403), "{headers}");
    }
    assert_eq!(server.reload("http: '127.0.0.1:-1'"), Ok(false));
}

#[test]
fn the_login_has_the_users_of_the_server_and_not_those_of_the_websocket_block() {
    let (server, address) = with_console(
        "console: -1
         websocket { listen: '127.0.0.1:-1', no_tls: true, no_auth_user: guest }
         authorization { timeout: 60, users: [
           { user: guest, password: p }
           { user: web, password: p, connection_types: [WEBSOCKET], permissions { publish: a } }
           { user: service, password: p, connection_types: [STANDARD] }
         ] }",
    );
    let of = |user| format!(r#"{{"verbose":false,"user":"{user}","pass":"p"}}"#);
    WebSocket::join(server.websocket(), "", QUIET);
    for options in [QUIET, &of("service")] {
        let answer = log_in(WebSocket::connect(address, ""), options);
        assert_eq!(answer, "-ERR 'Authorization Violation'", "{options}");
    }
    let mut browser = WebSocket::join(address, "", &of("web"));
    browser.say("PUB b 0\r\n\r\n");
    assert!(browser.line().contains("Permissions Violation"));
    let page = get(address, "/dashboard", "Host: localhost");
    assert!(page.text().contains(r#"data-guests="false""#));
}

#[test]
fn with_tls_the_pages_and_the_login_share_a_connection_of_http2() {
    let certificates = Certificates::create();
    let tls = certificates.block("timeout: 60");
    let (server, address) = with_console(&format!("console {{ listen: -1\n{tls} }}"));
    assert!(server.logs_within("https://127.0.0.1:", WITHIN));
    block_on(async {
        let mut connection = http2(address, &certificates).await;
        let page = Request::get("https://localhost/dashboard").body(String::new());
        let page = connection.send_request(page.expect("a request")).await;
        assert_eq!(page.expect("a response").status(), StatusCode::OK);
        let head = Request::head("https://localhost/dashboard").body(String::new());
        let head = connection.send_request(head.expect("a request")).await;
        assert!(head.expect("a response").body().is_end_stream());
        let mut log_in_from = |origin: &str| {
            let request = Request::connect("https://localhost/dashboard/nats")
                .extension(Protocol::from_static("websocket"))
                .header("sec-websocket-version", "13")
                .header("origin", origin);
            connection.send_request(request.body(String::new()).expect("a request"))
        };
        let rejected = log_in_from("https://other.example").await;
        assert_eq!(
            rejected.expect("a response").status(),
            StatusCode::FORBIDDEN
        );
        let accepted = log_in_from("https://localhost").await.expect("a response");
        let mut stream = TokioIo::new(hyper::upgrade::on(accepted).await.expect("a stream"));
        let text = b"CONNECT {\"verbose\":false}\r\nPING\r\n";
        let greeting = frame(FrameHeader::new(Opcode::Binary, text.len()), text);
        stream.write_all(&greeting).await.expect("the server reads");
        let mut bytes = Vec::new();
        while !bytes.ends_with(b"PONG\r\n") {
            bytes.push(stream.read_u8().await.expect("the client is let in"));
        }
    });
}

#[test]
fn a_certificate_logs_in() {
    let certificates = Certificates::create();
    certificates.issue_client("ann", "ann@example.com");
    certificates.issue_client("eve", "eve@example.com");
    let (_server, address) = with_console(&format!(
        "console {{ listen: -1\n{} }}
         authorization {{ timeout: 60, users: [ {{ user: 'ann@example.com' }} ] }}",
        certificates.block("verify_and_map: true, timeout: 60")
    ));
    for (name, answer) in [("ann", "PONG"), ("eve", "-ERR 'Authorization Violation'")] {
        let mut raw = RawClient::connect(address).expect("a connection");
        let client = certificates.client_of(rustls::ALL_VERSIONS, Some(name));
        raw.secure(&client, "localhost").expect("a handshake");
        assert_eq!(log_in(WebSocket::over(raw, address, ""), QUIET), answer);
    }
    assert!(http::get_secured(address, "/dashboard", &certificates.client()).is_err());
}

#[test]
fn lame_duck_mode_closes_the_port_and_reports_the_login() {
    let (server, address) = with_console("console: -1");
    let mut browser = WebSocket::join(address, "", r#"{"verbose":false,"protocol":1}"#);
    server.signal("USR2").expect("the server runs");
    while !browser
        .try_line()
        .expect("an INFO")
        .contains(r#""ldm":true"#)
    {}
    assert!(wait_until(WITHIN, || TcpStream::connect(address).is_err()));
}

#[test]
fn without_the_option_there_is_no_thread_for_it() {
    let has_thread = |server: &Server| {
        server
            .thread_sleeps()
            .iter()
            .any(|(name, _)| name == "gateway")
    };
    let without = start(Launch::trunkline(1), "console: 0");
    let (with, _) = with_console("console: -1");
    assert!(wait_until(WITHIN, || has_thread(&with)));
    assert!(!has_thread(&without));
}

#[test]
fn a_server_with_users_shows_its_lists_only_to_them() {
    let (_server, address) =
        with_console("console: -1\nauthorization { user: a, password: b, timeout: 60 }");
    let status = |page: &str, more: &str| {
        get(
            address,
            &format!("/dashboard/{page}"),
            &format!("Host: localhost{more}"),
        )
        .status
    };
    assert_eq!(status("login.js", ""), 200);
    for page in [
        "list?of=streams",
        "subjects?below=_INBOX",
        "connections",
        "slow",
        "list?of=connections",
        "list?of=consumers&consumer=c&detail=1",
    ] {
        // `a:c` and `a:b` in base64.
        let logins = [
            "",
            "\r\nAuthorization: Basic YTpj",
            "\r\nAuthorization: Basic YTpi",
        ];
        assert_eq!(logins.map(|it| status(page, it)), [401, 401, 200], "{page}");
    }
}
