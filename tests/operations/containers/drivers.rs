//! The choice between io_uring and epoll. `scripts/test` also runs other tests on epoll.

use crate::operations::process::ordinary_user::Program;
use crate::support::actors::{TEST_TIMEOUT, join, subscribe};
use crate::support::filter::{Answer, Filter};
use crate::support::jetstream::ApiClient;
use crate::support::websocket::WebSocket;
use crate::support::{Certificates, Folder, Launch, RawClient, Server, http, wait_until};
use libc::{SYS_io_uring_enter, SYS_io_uring_register, SYS_io_uring_setup};

const IO_URING: [i64; 3] = [
    SYS_io_uring_setup,
    SYS_io_uring_enter,
    SYS_io_uring_register,
];

/// The driver that `/varz`, the metrics and the log agree on, and the warnings about it.
fn driver(server: &Server) -> (String, usize) {
    let page = |path| http::get(server.monitor(), path).expect("the server replies");
    let io = page("/varz").json()["io"].as_str().map(str::to_owned);
    let io = io.expect("a driver");
    let metric = format!("trunkline_io{{driver=\"{io}\"}} 1");
    assert!(page("/metrics").text().contains(&metric), "{metric}");
    assert!(server.logs_within("Server is ready", TEST_TIMEOUT));
    (io, server.log().matches("[WRN] Using epoll").count())
}

fn start(launch: Launch, io: &str) -> Server {
    let server = launch.flags(["-m", "-1", "--io", io]).start();
    let server = server.expect("the server starts");
    let mut subscriber = join(server.address());
    let mut publisher = join(server.address());
    subscribe(&mut subscriber, "a 1");
    publisher.publish("a", b"hi");
    assert_eq!(subscriber.message().expect("served").body, b"hi");
    server
}

#[test]
fn io_uring_is_the_default_where_it_works() {
    let server = start(Launch::trunkline(2), "auto");
    assert_eq!(driver(&server), ("io_uring".to_owned(), 0));
}

#[test]
fn each_rejected_call_leads_to_epoll_with_one_warning() {
    for call in IO_URING {
        for number in [libc::EPERM, libc::ENOSYS] {
            let launch = Launch::trunkline(4).reject(&[call], Answer::Error(number));
            let server = start(launch, "auto");
            assert_eq!(driver(&server), ("epoll".to_owned(), 1), "{call}");
            assert!(server.log().contains("seccomp"), "{}", server.log());
        }
    }
}

#[test]
fn epoll_makes_no_call_of_io_uring() {
    let launch = Launch::trunkline(2).reject(&IO_URING, Answer::Kill);
    let server = start(launch.clone(), "epoll");
    assert_eq!(driver(&server), ("epoll".to_owned(), 0));
    let doctor = launch.flags(["--io", "epoll", "doctor"]).command().output();
    let doctor = doctor.expect("the program runs");
    let said = String::from_utf8_lossy(&doctor.stdout);
    assert!(doctor.status.success() && said.contains("epoll"), "{said}");
}

#[test]
fn a_reload_cannot_change_the_driver() {
    let launch = Launch::trunkline(1).config_line("io: epoll");
    let server = launch.flags(["-m", "-1"]).start().expect("it starts");
    // A flag would win over the file.
    if std::env::var_os("TRUNKLINE_IO").is_none() {
        assert_eq!(server.reload("io: io_uring"), Ok(false));
    }
    assert_eq!(driver(&server), ("epoll".to_owned(), 0));
}

/// Kernels differ in what they count as locked, so a filter gives their answer.
#[test]
fn the_shards_fall_back_if_no_memory_can_be_locked() {
    let no_memory = Answer::Error(libc::ENOMEM);
    let server = start(
        Launch::trunkline(4).reject(&[SYS_io_uring_setup], no_memory),
        "auto",
    );
    assert_eq!(driver(&server), ("epoll".to_owned(), 1));
    assert!(server.log().contains("ulimit -l"), "{}", server.log());
}

#[test]
#[ignore = "needs root"]
fn a_default_container_serves_everything() {
    let program = Program::for_ordinary_user();
    let certificates = Certificates::create();
    let store = Folder::create().expect("a folder");
    let key = certificates.path("server.key");
    let keys = std::path::Path::new(&key).parent().expect("a folder");
    let contained = |more: &str| {
        let launch = program.launch(2, 64, &[keys, store.path()]);
        let launch = launch.filtered(Filter::docker(&[])).config_line(more);
        launch.flags(["-m", "-1"]).start().expect("it starts")
    };
    let cluster = "name: c, listen: \"127.0.0.1:-1\"";
    let first = contained(&format!(
        "{}\nallow_non_tls: true\nwebsocket {{ listen: \"127.0.0.1:-1\", no_tls: true }}\n\
         cluster {{ {cluster} }}",
        certificates.block("")
    ));
    let seed = first.route_port();
    let second = contained(&format!(
        "cluster {{ {cluster}, routes: [\"nats://{seed}\"] }}"
    ));
    assert_eq!(driver(&first), ("epoll".to_owned(), 1));

    let mut secure = RawClient::connect(first.address()).expect("a connection");
    secure.line().expect("INFO");
    let handshake = secure.secure(&certificates.client(), "localhost");
    handshake.expect("a handshake");
    secure
        .send(b"CONNECT {\"verbose\":false}\r\n")
        .expect("sent");
    subscribe(&mut secure, "a 1");
    let mut browser = WebSocket::join(first.websocket(), "", r#"{"verbose":false}"#);
    browser.say("SUB a 1\r\nPING\r\n");
    assert_eq!(browser.line(), "PONG");
    let mut far = ApiClient::join(&second, "");
    assert!(wait_until(TEST_TIMEOUT, || {
        let routez = http::get(second.monitor(), "/routez")
            .expect("a page")
            .json();
        let routes = routez["routes"].as_array().into_iter().flatten();
        let mut counts = routes.map(|route| route["subscriptions"].as_u64());
        counts.any(|count| count > Some(0)) && {
            far.send("a", "", &[], b"hi");
            secure
                .silence(std::time::Duration::from_millis(100))
                .is_err()
        }
    }));
    assert_eq!(browser.line(), "MSG a 1 2");

    let storing = contained(&format!("jetstream {{ store_dir: {:?} }}", store.path()));
    let mut client = ApiClient::join(&storing, "");
    client.add_stream("S", r#""subjects":["s"]"#);
    assert_eq!(client.store("s", b"kept")["seq"], 1);
    client.add_consumer("S", "c", r#""ack_policy":"explicit""#);
    assert_eq!(
        client.fetch("S", "c", 1, TEST_TIMEOUT)[0].payload(),
        b"kept"
    );
}
