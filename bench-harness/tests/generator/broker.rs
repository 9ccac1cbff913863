//! Running servers for the generator to load, and a client that checks them independently of it.

use crate::command::{Ran, bench, finished, trunkline};
use bench_harness::Record;
use bench_harness::server::{RunningServer, Server, ServerTable};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

/// The built-in server with this name and configuration.
pub(crate) fn configured(name: &str, folder: &Path, config: &str) -> Server {
    let file = folder.join("server.conf");
    fs::write(&file, config).unwrap();
    let mut server = ServerTable::built_in().named(name).unwrap().clone();
    if name == "trunkline" {
        server.binary = Some(trunkline().into());
    }
    server.flags = vec!["-c".to_owned(), file.display().to_string()];
    server
}

pub(crate) fn start(name: &str, folder: &Path, config: &str) -> RunningServer {
    RunningServer::start(&configured(name, folder, config), &[])
        .unwrap_or_else(|error| panic!("{error}"))
}

pub(crate) fn start_with_jetstream(name: &str, folder: &Path, config: &str) -> RunningServer {
    let server = configured(name, folder, config).with_jetstream();
    RunningServer::start(&server, &[]).unwrap_or_else(|error| panic!("{error}"))
}

/// Sends one request to the JetStream API, without logging in.
pub(crate) fn api(address: SocketAddr, operation: &str) -> Value {
    api_with(address, operation, "")
}

pub(crate) fn api_with(address: SocketAddr, operation: &str, body: &str) -> Value {
    let mut socket = TcpStream::connect(address).unwrap();
    let timeout = Some(Duration::from_secs(20));
    socket.set_read_timeout(timeout).unwrap();
    let length = body.len();
    let request = format!(
        "CONNECT {{}}\r\nSUB reply 1\r\nPUB $JS.API.{operation} reply {length}\r\n{body}\r\n"
    );
    socket.write_all(request.as_bytes()).unwrap();
    let mut lines = BufReader::new(socket).lines().map(Result::unwrap);
    lines.find(|line| line.starts_with("MSG ")).unwrap();
    serde_json::from_str(&lines.next().unwrap()).unwrap()
}

/// Starts the generator with the arguments in `line`, writing its record to standard output.
pub(crate) fn spawn(line: &str) -> Child {
    let words: Vec<&str> = line.split_whitespace().chain(["--json", "-"]).collect();
    let mut command = bench(&words);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// Returns when a generator with `--progress` has measured its first second.
pub(crate) fn await_measurement(child: &mut Child) {
    let errors = child.stderr.as_mut().unwrap();
    let mut seen = Vec::new();
    while !seen.ends_with(b"measuring 1") {
        let mut byte = [0];
        let read = errors.read(&mut byte).unwrap();
        assert_eq!(read, 1, "{}", String::from_utf8_lossy(&seen));
        seen.extend(byte);
    }
}

pub(crate) fn record_of(child: Child) -> (Record, Ran) {
    let ran = finished(child);
    (serde_json::from_value(ran.json()).unwrap(), ran)
}
