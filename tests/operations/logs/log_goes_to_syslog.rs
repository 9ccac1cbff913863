//! `remote_syslog` sends lines in nats-server's format. A reload can change the destination. A
//! missing syslog server prevents the start, but does not disturb a running broker.

use crate::support::actors::{TEST_TIMEOUT, join};
use crate::support::{ClosedPort, Folder, Launch, wait_until};
use rustix::net::{Shutdown, shutdown};
use std::net::{TcpListener, UdpSocket};
use std::process::Command;

on_1_2_and_4_shards!(each_line_is_sent, a_missing_syslog_server_does_not_block);

fn each_line_is_sent(shards: u32) {
    let lines = sent(Launch::trunkline(shards));
    let theirs = sent(Launch::nats_server().expect("nats-server is installed"));
    let wanted: Vec<&str> = theirs.iter().map(|line| form(line)).collect();
    for line in [READY, LISTENING] {
        let find = |lines: &[String]| lines.iter().find(|sent| sent.contains(line)).cloned();
        let ours = find(&lines).expect(line);
        let theirs = find(&theirs).expect(line);
        assert_eq!(form(&ours), form(&theirs), "of {wanted:?}");
    }
}

const READY: &str = "Server is ready";
const LISTENING: &str = "Listening for client connections on 127.0.0.1:";

/// Collects the lines that a server sends to a syslog server until it is ready.
fn sent(launch: Launch) -> Vec<String> {
    let syslog = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    syslog
        .set_read_timeout(Some(TEST_TIMEOUT))
        .expect("the option is set");
    let address = syslog.local_addr().expect("an address");
    let server = launch
        .config_line(&format!("remote_syslog: \"udp://{address}\""))
        .start()
        .expect("the server starts");
    let pid = server.pid();
    let mut lines = Vec::new();
    let mut bytes = [0; 4096];
    loop {
        let len = syslog.recv(&mut bytes).expect("a line");
        let line = String::from_utf8(bytes[..len].to_vec()).expect("valid UTF-8");
        let is_last = line.contains(READY);
        assert!(
            line.ends_with('\n') && line.contains(&format!("[{pid}]: ")),
            "{line}"
        );
        lines.push(line);
        if is_last {
            break;
        }
    }
    assert_eq!(server.log(), "", "nothing goes elsewhere");
    lines
}

/// The parts of a line that are the same in every run: priority, host, and whether a text follows.
fn form(line: &str) -> &str {
    let (priority, rest) = line.split_once('>').expect("a priority");
    let host = rest.split(' ').nth(1).expect("a host");
    assert_eq!(priority, "<5");
    host
}

fn a_missing_syslog_server_does_not_block(shards: u32) {
    let syslog = TcpListener::bind("127.0.0.1:0").expect("a socket");
    let address = syslog.local_addr().expect("an address");
    let folder = Folder::create().expect("the folder is created");
    let log = folder.path().join("broker.log");
    let config = format!("debug: true\nremote_syslog: \"tcp://{address}\"\n");
    let server = Launch::trunkline(shards)
        .config_line(&config)
        .start()
        .expect("the server starts");
    // Now the syslog server is gone, even if a process that another test is starting has a copy of
    // its socket.
    shutdown(&syslog, Shutdown::Both).expect("it listens");
    for _ in 0..20 {
        join(server.address()).sync().expect("the server answers");
    }
    // A log file takes precedence over syslog.
    server.write_config(&format!("{config}log_file: {log:?}\n"));
    server.signal("HUP").expect("the server runs");
    let told = || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        text.contains("Reloaded server configuration") && text.contains(" lines dropped")
    };
    assert!(wait_until(TEST_TIMEOUT, told), "the loss is told");
}

#[test]
fn a_missing_syslog_server_prevents_the_start() {
    let closed = ClosedPort::take();
    let address = closed.address();
    let url = format!("tcp://{address}");
    let reference = Launch::nats_server().expect("nats-server is installed");
    for launch in [Launch::trunkline(1), reference] {
        let mut command: Command = launch
            .flags(["-a", "127.0.0.1", "-p", "-1", "-r", &url])
            .command();
        let output = command.output().expect("the server ends in time");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{text}");
        let why = format!(
            "error connecting to syslog: \"dial tcp {address}: connect: connection refused\"\n"
        );
        assert!(text.ends_with(&why), "{text}");
    }
}
