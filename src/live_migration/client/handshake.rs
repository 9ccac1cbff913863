//! Connects to a server, negotiates TLS and authenticates.

use super::endpoint::{Address, Endpoint};
use crate::failure::{Failure, Result};
use rustls::pki_types::ServerName;
use serde::Deserialize;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use trunkline_base::go_text::go_error;
use trunkline_protocols::protocol::info::NO_GO_VERSION;

pub(super) trait Socket: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Socket for T {}

/// The fields of a server's first `INFO`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ServerInfo {
    pub(crate) version: String,
    /// Only releases up to 0.7 send their version here. It identifies 0.5, which is too old.
    pub(crate) trunkline: String,
    go: String,
    server_id: String,
    pub(crate) cluster: String,
    pub(crate) max_payload: usize,
    pub(super) connect_urls: Vec<String>,
    nonce: String,
    tls_required: bool,
    tls_available: bool,
}

impl ServerInfo {
    /// The cluster's name, or the server's id if it is standalone.
    pub(super) fn identity(&self) -> String {
        if self.cluster.is_empty() {
            self.server_id.clone()
        } else {
            self.cluster.clone()
        }
    }

    pub(crate) fn is_trunkline(&self) -> bool {
        // Trunkline reports a fixed placeholder as its Go version.
        self.go == NO_GO_VERSION
    }
}

const LINE_BYTES_MAX: usize = 64 << 10;

/// Whether `version` is at least `min_version`, given as major and minor number.
pub(crate) fn is_at_least(version: &str, min_version: [u32; 2]) -> bool {
    (version.split('.').map(|number| number.parse().unwrap_or(0))).ge(min_version)
}

pub(super) async fn log_in(
    endpoint: &Endpoint,
    address: &Address,
) -> Result<(Box<dyn Socket>, ServerInfo)> {
    let tcp = TcpStream::connect((&*address.host, address.port)).await?;
    tcp.set_nodelay(true)?;
    let mut socket: Box<dyn Socket> = Box::new(tcp);
    if endpoint.is_tls_first() {
        let tls_result = start_tls(socket, endpoint, address).await;
        socket = tls_result
            .map_err(|failure| failure.context("tlsfirst, which the server must have too"))?;
    }

    let line = read_line(&mut socket).await?;
    let info = line.strip_prefix("INFO ").map(serde_json::from_str);
    let info: ServerInfo = (info.and_then(std::result::Result::ok))
        .ok_or_else(|| Failure::permanent("not the client port of a NATS server"))?;

    let uses_tls = endpoint.needs_tls || info.tls_required;
    if uses_tls && !endpoint.is_tls_first() {
        if !info.tls_required && !info.tls_available {
            return Err(Failure::permanent("the server does not offer TLS"));
        }
        socket = start_tls(socket, endpoint, address).await?;
    }

    let mut connect = endpoint.auth_fields(&info.nonce)?;
    for flag in ["headers", "no_responders"] {
        connect[flag] = true.into();
    }
    for flag in ["verbose", "pedantic", "echo"] {
        connect[flag] = false.into();
    }
    connect["name"] = endpoint.client_name.clone().into();
    connect["lang"] = "rust".into();
    connect["protocol"] = 1.into();
    connect["tls_required"] = uses_tls.into();
    let connect_command = format!("CONNECT {connect}\r\nPING\r\n");
    socket.write_all(connect_command.as_bytes()).await?;
    socket.flush().await?;

    loop {
        let line = read_line(&mut socket).await?;
        if let Some(rejection) = line.strip_prefix("-ERR ") {
            let mut failure = Failure::permanent(rejection.trim_matches('\''));
            failure.is_transient = !rejection.contains("Authorization Violation");
            return Err(failure);
        } else if line == "PONG" {
            return Ok((socket, info));
        }
    }
}

async fn start_tls(
    socket: Box<dyn Socket>,
    endpoint: &Endpoint,
    address: &Address,
) -> Result<Box<dyn Socket>> {
    let name = ServerName::try_from(address.tls_name.clone()).map_err(Failure::permanent)?;
    let connector = TlsConnector::from(endpoint.tls()?);
    Ok(Box::new(connector.connect(name, socket).await?))
}

/// Reads one line, byte by byte so that nothing after it is consumed.
async fn read_line(socket: &mut Box<dyn Socket>) -> Result<String> {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") && line.len() < LINE_BYTES_MAX {
        line.push(socket.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Failure::transient("the server closed the connection"),
            // One of the two ends does not trust the other's certificate.
            io::ErrorKind::InvalidData => Failure::permanent(format!("TLS: {error}")),
            _ => Failure::transient(go_error(&error)),
        }
    }
}
