//! `trunkline top` with real servers: written to a file, and live in a terminal.

// The rules on clocks, sockets and threads are for the broker, not for its tests.
use crate::support;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

pub(crate) mod terminal;

use crate::support::cluster::{eventually, require};
use crate::support::{Certificates, ClosedPort, Launch, RawClient, Server};
use terminal::Terminal;

/// One of each kind, with a monitoring port.
fn servers() -> Vec<Server> {
    launches()
        .into_iter()
        .map(|launch| {
            launch
                .flags(["-m", "-1"])
                .start()
                .expect("the server starts")
        })
        .collect()
}

fn launches() -> [Launch; 2] {
    [
        Launch::trunkline(2),
        Launch::nats_server().expect("nats-server"),
    ]
}

fn top(words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_trunkline"));
    command.arg("top").args(words).stdin(Stdio::null());
    command
}

fn written(words: &[&str]) -> String {
    let output = top(words).output().expect("the program runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("valid UTF-8")
}

/// The error text of a run that ends with 1.
fn failure(words: &[&str]) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = top(words).output().expect("the program runs");
    assert_eq!((status.code(), stdout.as_slice()), (Some(1), &b""[..]));
    String::from_utf8(stderr).expect("valid UTF-8")
}

fn url(server: &Server) -> String {
    server.monitor().to_string()
}

fn client(server: &Server, name: &str, subscriptions: usize) -> RawClient {
    let mut client = server.join(&format!(
        r#"{{"verbose":false,"name":"{name}","lang":"raw","version":"7.8"}}"#
    ));
    for number in 0..subscriptions {
        let line = format!("SUB {name}.{number} {number}\r\n");
        client.send(line.as_bytes()).expect("the server reads");
    }
    client.sync().expect("subscribed");
    client
}

#[test]
fn leaf_nodes_and_gateways_are_listed_with_those_that_are_down() {
    let [leafs, east, west, nobody] = [(); 4].map(|()| ClosedPort::reserve());
    let [leafs_at, east_at, west_at, nobody_at] =
        [&leafs, &east, &west, &nobody].map(ClosedPort::address);
    let start = |launch: Launch, config: String| {
        let launch = launch.flags(["-m", "-1"]).config_line(&config);
        launch.start().expect("the server starts")
    };
    let [ours, theirs] = launches();
    let far = start(
        theirs,
        format!("gateway {{ name: west, listen: \"{west_at}\" }}"),
    );
    let hub = start(
        ours.clone(),
        format!(
            "server_name: center\naccounts {{ SYS {{}} }}\nsystem_account: SYS\n\
             leafnodes {{ listen: \"{leafs_at}\" }}\n\
             gateway {{ name: east, listen: \"{east_at}\", gateways: [ {{name: west, url: \"nats://{west_at}\"}} ] }}"
        ),
    );
    let shop = start(
        ours,
        format!(
            "server_name: shop\nleafnodes {{ remotes: [ {{url: \"nats://{leafs_at}\"}}, {{url: \"nats://{nobody_at}\"}} ] }}"
        ),
    );
    for (server, parts) in [
        (
            &hub,
            [
                "Leaf nodes: 1 Gateway links: 2 Down: 0",
                "leaf node shop $G 127.0.0.1:",
            ],
        ),
        (&shop, ["hub center $G 127.0.0.1:", "refused"]),
        (
            &far,
            ["gateway out east 127.0.0.1:", "gateway in east 127.0.0.1:"],
        ),
    ] {
        eventually("top shows the links", || {
            let text = written(&[&url(server), "-edges", "-o", "-", "-d", "0.1"]);
            let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
            require(parts.iter().all(|part| text.contains(part)), text)
        });
    }
}

#[test]
fn a_snapshot_has_the_traffic_of_clients() {
    for server in servers() {
        let _ann = client(&server, "ann", 3);
        let mut bob = client(&server, "bob", 0);
        bob.send(b"PUB ann.1 5\r\nhello\r\nPUB ann.2 5\r\nhello\r\n")
            .expect("the server reads");
        bob.sync().expect("the server answers");
        let text = written(&[&url(&server), "-o", "-", "-d", "0.1", "-u"]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].contains("NATS server version 2.15.1"), "{text}");
        assert!(lines[2].contains("Slow Consumers: 0"), "{text}");
        assert!(lines[3].starts_with("  In:  Msgs: 2  Bytes: 10  Msgs/Sec: 0"));
        assert!(lines[4].starts_with("  Out: Msgs: 2  Bytes: 10  Msgs/Sec: 0"));
        assert_eq!(lines[6], "Connections: 2");
        let cells =
            |line: &str| -> Vec<String> { line.split_whitespace().map(str::to_owned).collect() };
        let of = |name: &str| {
            let line = lines.iter().find(|line| line.contains(name));
            cells(line.unwrap_or_else(|| panic!("no {name} in {text}")))
        };
        let titles = cells(lines[7]);
        let ann = of("ann");
        let bob = of("bob");
        assert_eq!(titles[..3], ["HOST", "CID", "NAME"]);
        assert!(ann[0].starts_with("127.0.0.1:"), "{ann:?}");
        // From SUBS on: subscriptions, pending, messages to and from, bytes to and from, rates.
        assert_eq!(
            ann[4..12],
            ["3", "0", "2", "0", "10", "0", "0", "0"],
            "{text}"
        );
        assert_eq!(
            bob[4..12],
            ["0", "0", "0", "2", "0", "10", "0", "0"],
            "{text}"
        );
        assert!(text.contains("raw") && text.contains("7.8"));
        assert!(text.contains("ann.0") && text.contains("ann.2"), "{text}");
    }
}

#[test]
fn a_table_for_programs_has_rates() {
    for server in servers() {
        let is_done = Arc::new(AtomicBool::new(false));
        let mut flood = client(&server, "flood", 1);
        let stop = Arc::clone(&is_done);
        let flooding = thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                flood
                    .send(b"PUB flood.none 2\r\nhi\r\n")
                    .expect("the server reads");
                flood.sync().expect("the server answers");
            }
        });
        let text = written(&[&url(&server), "-o", "-", "-l", ",", "-r", "2", "-d", "0.3"]);
        is_done.store(true, Ordering::Relaxed);
        flooding.join().expect("the publisher ends");
        // The titles, and a line for each connection and snapshot.
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split(',').collect()).collect();
        assert_eq!(lines.len(), 3, "{text}");
        for (line, round) in lines[1..].iter().zip(["1", "2"]) {
            assert_eq!(line.len(), lines[0].len(), "{text}");
            let value = |name: &str| {
                let at = lines[0].iter().position(|known| *known == name);
                line[at.expect("known")]
            };
            assert_eq!(value("ROUND"), round, "{text}");
            assert!(
                value("FROM/S").parse::<f64>().expect("a rate") > 0.0,
                "{text}"
            );
        }
    }
}

#[test]
fn the_server_sorts_and_limits() {
    for server in servers() {
        let _clients = [("one", 1), ("nine", 9), ("four", 4)]
            .map(|(name, subscriptions)| client(&server, name, subscriptions));
        let url = url(&server);
        let text = written(&[&url, "-o", "-", "-d", "0.1", "-n", "2", "-sort", "subs"]);
        assert!(text.contains("Connections: 3  (2 shown)"), "{text}");
        let place = |name: &str| text.find(&format!("  {name} "));
        assert!(
            place("nine").is_some() && place("nine") < place("four"),
            "{text}"
        );
        assert_eq!(place("one"), None, "{text}");
        // The server knows every order.
        for key in [
            "cid",
            "start",
            "subs",
            "pending",
            "msgs_to",
            "msgs_from",
            "bytes_to",
            "bytes_from",
            "rate",
            "last",
            "idle",
            "uptime",
            "rtt",
        ] {
            let text = written(&[&url, "-o", "-", "-d", "0.1", "-sort", key]);
            assert!(text.contains("Connections: 3\n"), "{key}: {text}");
        }
    }
}

#[test]
fn streams_and_consumers_are_listed() {
    for launch in launches() {
        let store = support::Folder::create().expect("a folder");
        let directory = store.path().to_str().expect("a path");
        let launch = launch.flags(["-m", "-1", "-js", "-sd", directory]);
        let server = launch.start().expect("the server starts");
        let mut client = client(&server, "ann", 0);
        let mut ask = |subject: &str, body: &str| {
            let length = body.len();
            let text = format!("SUB in 1\r\nPUB {subject} in {length}\r\n{body}\r\n");
            client.send(text.as_bytes()).expect("the server reads");
            let answer = client.message().expect("an answer");
            client.send(b"UNSUB 1\r\n").expect("the server reads");
            assert!(!answer.body.starts_with(b"{\"error"), "{answer:?}");
        };
        ask(
            "$JS.API.STREAM.CREATE.ORDERS",
            r#"{"name":"ORDERS","subjects":["o"]}"#,
        );
        ask(
            "$JS.API.CONSUMER.DURABLE.CREATE.ORDERS.billing",
            r#"{"stream_name":"ORDERS","config":{"durable_name":"billing","ack_policy":"explicit"}}"#,
        );
        for _ in 0..3 {
            ask("o", "hello");
        }
        ask("$JS.API.CONSUMER.MSG.NEXT.ORDERS.billing", "1");
        let text = written(&[&url(&server), "-o", "-", "-d", "0.1", "-l", ",", "-streams"]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[0],
            "ROUND,STREAM,CONSUMER,ACCOUNT,MSGS,BYTES,MSGS/S,LAG,UNACKED,REDELIVERED,WAITING,TROUBLE,LOST"
        );
        assert!(lines[1].starts_with("1,ORDERS,,$G,3,"), "{text}");
        // nats-server has no ledger.
        let consumers: Vec<_> = lines[2..]
            .iter()
            .map(|it| it.trim_end_matches('0'))
            .collect();
        assert_eq!(consumers, ["1,ORDERS,billing,$G,,,0.0,2,1,0,0,,"]);
        let text = written(&[&url(&server), "-o", "-", "-d", "0.1", "-streams"]);
        assert!(
            text.contains("\nStreams: 1  Consumers: 1  Messages: 3  Bytes: "),
            "{text}"
        );
    }
    for server in servers() {
        let text = written(&[&url(&server), "-o", "-", "-d", "0.1", "-streams"]);
        assert!(text.contains("The server has no JetStream"), "{text}");
    }
}

#[test]
fn it_writes_to_a_file() {
    let server = &servers()[0];
    let path = server.folder().join("snapshot");
    let name = path.to_str().expect("a path");
    assert_eq!(written(&[&url(server), "-o", name, "-d", "0.1"]), "");
    let text = std::fs::read_to_string(&path).expect("the file is written");
    assert!(text.contains("Connections: 0\nHOST"), "{text}");
    let error = failure(&[&url(server), "-o", "/nonexistent/file"]);
    assert!(error.contains("/nonexistent/file: No such file"), "{error}");
}

#[test]
fn errors_say_why_there_is_no_answer() {
    let closed = support::ClosedPort::take();
    let address = closed.address().to_string();
    let error = failure(&[&address, "-o", "-"]);
    assert!(
        error.contains(&address) && error.contains("Connection refused"),
        "{error}"
    );
    let page = serve(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello");
    let error = failure(&[&page.to_string(), "-o", "-"]);
    assert!(
        error.contains("/connz is not a NATS monitoring response"),
        "{error}"
    );
    let missing = serve(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
    let error = failure(&[&missing.to_string(), "-o", "-"]);
    assert!(error.contains("no monitoring page"), "{error}");
    let other = serve(b"INFO {\"server_id\":\"NA\"}\r\n");
    let error = failure(&[&other.to_string(), "-o", "-"]);
    assert!(error.contains("Is this the monitoring port?"), "{error}");
    let endless = serve_endlessly();
    let error = failure(&[&endless.to_string(), "-o", "-"]);
    assert!(
        error.contains("limit") || error.contains("timeout"),
        "{error}"
    );
    let silent = serve(b"");
    let error = failure(&[&silent.to_string(), "-o", "-"]);
    assert!(error.contains("timeout"), "{error}");
    let error = failure(&[&address]);
    assert!(error.contains("not a terminal"), "{error}");
}

/// Sends this answer to every client. Without one, clients wait.
fn serve(answer: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        let mut kept = Vec::new();
        for stream in listener.incoming() {
            let mut stream = stream.expect("accepted");
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(answer);
            kept.push(stream);
        }
    });
    address
}

/// Sends a page that never ends.
fn serve_endlessly() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.expect("accepted");
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n{\"connections\":[");
            while stream.write_all(&[b' '; 65536]).is_ok() {}
        }
    });
    address
}

#[test]
fn a_monitoring_port_may_speak_tls() {
    let certificates = Certificates::create();
    for launch in launches() {
        let server = launch
            .config_line(&certificates.block(""))
            .flags(["-ms", "-1"])
            .start()
            .expect("a server");
        let address = format!("localhost:{}", server.monitor().port());
        let url = format!("https://{address}");
        let authority = certificates.path("ca.pem");
        for words in [&["-cacert", &authority][..], &["-k"]] {
            let text = written(&[&[&url, "-o", "-", "-d", "0.1"], words].concat());
            assert!(text.contains("Connections: 0"), "{text}");
        }
        let error = failure(&[&url, "-o", "-"]);
        assert!(error.contains("UnknownIssuer; use -cacert"), "{error}");
        let key = certificates.path("server.key");
        let error = failure(&[&url, "-o", "-", "-cacert", &key]);
        assert!(error.contains("has no certificate"), "{error}");
        let error = failure(&[&address, "-o", "-"]);
        assert!(error.contains(&format!("try {url}")), "{error}");
    }
    let server = &servers()[0];
    let plain = url(server);
    let error = failure(&[&format!("https://{plain}"), "-o", "-"]);
    assert!(error.contains(&format!("try http://{plain}")), "{error}");
}

#[test]
fn a_live_view_in_a_terminal() {
    for server in servers() {
        let _ann = client(&server, "ann", 3);
        let mut bob = client(&server, "bob", 1);
        let mut terminal = Terminal::start(&mut top(&[&url(&server), "-d", "0.2"]), 24, 100);
        terminal.shows("both clients", |text| {
            text.contains("Connections: 2") && text.contains("  ann ") && text.contains("  bob ")
        });
        terminal.shows("the keys in the last line", |text| {
            text.lines()
                .last()
                .is_some_and(|line| line.contains("q quit"))
        });
        bob.send(b"PUB ann.1 5\r\nhello\r\n")
            .expect("the server reads");
        terminal.shows("a message", |text| text.contains("Out: Msgs: 1 "));
        terminal.shows("the peak of the message in a sparkline", |text| {
            let mut lines = text.lines();
            lines.any(|line| line.starts_with("  Msgs/Sec ") && line.contains('█'))
        });
        let before = |first: &'static str, second: &'static str| {
            move |text: &str| text.find(first).is_some() && text.find(first) < text.find(second)
        };
        terminal.press("omsgs_from");
        terminal.shows("what is typed", |text| {
            text.contains("sort by [cid]: msgs_from_")
        });
        terminal.press("\r");
        terminal.shows("another order", before("  bob ", "  ann "));
        terminal.press("onothing\r");
        terminal.shows("an error", |text| text.contains("invalid order: nothing"));
        terminal.press("r");
        terminal.shows("the reverse", before("  ann ", "  bob "));
        terminal.press("s");
        terminal.shows("subscriptions", |text| text.contains("bob.0"));
        terminal.press(" ");
        terminal.shows("traffic per second", |text| text.contains("MSGS_TO/S"));
        terminal.press(" ");
        terminal.shows("sums again", |text| !text.contains("MSGS_TO/S"));
        terminal.press("?");
        terminal.shows("the help", |text| text.contains("sort connections by NAME"));
        terminal.press(" ");
        terminal.resize(12, 40);
        terminal.shows("a narrow table", |text| {
            let titles = text.lines().find(|line| line.starts_with("HOST"));
            titles.is_some_and(|titles| titles.contains("CID") && !titles.contains("RTT"))
        });
        assert!(terminal.text().lines().all(|line| line.len() <= 40));
        assert_eq!(terminal.exit_status_after("q").code(), Some(0));
        terminal.is_restored();
    }
}

#[test]
fn lookup_shows_host_names() {
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let mut addresses = hosts.lines().map(|line| line.split_whitespace().next());
    let has_name = addresses.any(|address| address == Some("127.0.0.1"));
    for server in servers() {
        let _ann = client(&server, "ann", 0);
        let url = url(&server);
        let shown = |more: &[&str]| {
            let words = [&[&*url, "-o", "-", "-d", "0.1"], more].concat();
            written(&words).contains("\n127.0.0.1:")
        };
        assert!(shown(&[]));
        assert_eq!(shown(&["-lookup"]), !has_name, "{hosts}");
    }
}

#[test]
fn top_finds_a_server_that_comes_back() {
    let launch = Launch::nats_server().expect("nats-server");
    let mut server = launch
        .clone()
        .flags(["-m", "-1"])
        .start()
        .expect("the server starts");
    let port = server.monitor().port().to_string();
    let url = url(&server);
    let mut terminal = Terminal::start(&mut top(&[&url, "-d", "0.2"]), 24, 100);
    terminal.shows("a server", |text| text.contains("Connections: 0"));
    server
        .stop("KILL", terminal::TEST_TIMEOUT)
        .expect("it ends");
    terminal.shows("an error beside the last figures", |text| {
        text.contains("No response from http://") && text.contains("Connections: 0")
    });
    let again = launch
        .flags(["-m", &port])
        .start()
        .expect("the server starts");
    let _ann = client(&again, "ann", 0);
    terminal.shows("the new server", |text| {
        text.contains("Connections: 1") && !text.contains("No response")
    });
    terminal.press("q");
    assert_eq!(terminal.exit_status().code(), Some(0));
}

#[test]
fn a_signal_and_the_last_refresh_restore_the_terminal() {
    let server = &servers()[0];
    let mut terminal = Terminal::start(&mut top(&[&url(server)]), 24, 100);
    terminal.shows("a server", |text| text.contains("Connections: 0"));
    terminal.signal("TERM");
    assert_eq!(terminal.exit_status().code(), Some(0));
    terminal.is_restored();
    let mut terminal = Terminal::start(&mut top(&[&url(server), "-r", "2", "-d", "0.1"]), 24, 100);
    assert_eq!(terminal.exit_status().code(), Some(0));
    terminal.is_restored();
    let mut terminal = Terminal::start(&mut top(&[&url(server), "-d", "3600"]), 24, 100);
    terminal.shows("a server", |text| text.contains("Connections: 0"));
    terminal.press("\u{3}");
    assert_eq!(terminal.exit_status().code(), Some(0));
}

/// The program is not in the terminal's session, so it gets no signal.
#[test]
fn top_ends_when_its_terminal_is_closed() {
    let server = &servers()[0];
    let mut child = terminal::start_and_hang_up(&mut top(&[&url(server)]));
    let mut status = None;
    support::wait_until(terminal::TEST_TIMEOUT, || {
        status = child.try_wait().expect("a child");
        status.is_some()
    });
    drop(child.kill());
    drop(child.wait());
    let status = status.expect("the program ends");
    assert!(status.success(), "{status}");
}
