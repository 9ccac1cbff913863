//! Ports, request heads, configuration files, and text from outside in logs and tables.

mod addresses;
mod console;
mod heads;
mod hosts;
mod http_gateway;
mod proxy_protocol;
mod saved_files;
mod settings_without_effect;
mod text;
mod timeouts;
mod unix_socket;

use crate::support::{Certificates, Folder, Launch, Server};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Only a hanging server takes longer.
const WITHIN: Duration = Duration::from_secs(60);

fn both_servers() -> [Launch; 2] {
    let reference = Launch::nats_server().expect("nats-server is installed");
    [Launch::trunkline(1), reference]
}

fn start(launch: Launch, config: &str) -> Server {
    let started = launch.config_line(config).start();
    started.unwrap_or_else(|error| panic!("{config}: {error}"))
}

/// Runs Trunkline's `-t` on a file with these bytes. Returns whether it is valid, and the output.
fn check(file: &[u8], flags: &[&str]) -> (bool, String) {
    let folder = Folder::create().expect("a folder");
    std::fs::write(folder.path().join("a.conf"), file).expect("a file");
    let mut command = Launch::trunkline(1).command();
    command.args(["-t", "-c", "a.conf"]).args(flags);
    let output = command.current_dir(folder.path()).output();
    let output = output.expect("the program runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.success(), text)
}

fn block_on<T>(task: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().expect("a runtime");
    let limited = runtime.block_on(async { tokio::time::timeout(WITHIN, task).await });
    limited.expect("the server answers")
}

/// A connection with HTTP/2 over TLS.
async fn http2(address: SocketAddr, certificates: &Certificates) -> SendRequest<String> {
    let mut config = Arc::unwrap_or_clone(certificates.client());
    config.alpn_protocols = vec![b"h2".to_vec()];
    let socket = tokio::net::TcpStream::connect(address).await;
    let name = "localhost".try_into().expect("a name");
    let tls = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = tls.connect(name, socket.expect("a connection")).await;
    let stream = TokioIo::new(stream.expect("a handshake"));
    let (requests, connection) = handshake(TokioExecutor::new(), stream)
        .await
        .expect("HTTP/2");
    tokio::spawn(connection);
    requests
}
