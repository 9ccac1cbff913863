//! One visit through any listener of a server: log in, publish one message, and see what happens.

use super::realm::{WITHIN, signature};
use crate::support::websocket::{frame, request};
use crate::support::{Certificates, Folder, Launch, Server};
use data_encoding::BASE64;
use hyper::ext::Protocol;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nkeys::KeyPair;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde_json::{Value, json};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use trunkline::wire::websocket::head::{FrameHeader, Opcode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Door {
    /// The client port, without TLS.
    Plain,
    Tls,
    Websocket,
    WebsocketOverHttp2,
    Gateway,
    /// The login on the console's own port, which is a WebSocket.
    Console,
    UnixSocket,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Published,
    /// The login has failed.
    Rejected,
    /// The user may not publish on the subject.
    Denied,
    TooLarge,
    /// The account or the server has no room.
    Full,
    /// The connection has ended without a word, as after a failed handshake.
    Closed,
}

/// What a client shows, and the size of its message. The subject is [`SUBJECT`].
#[derive(Clone, Default)]
pub(super) struct Visitor<'a> {
    /// Fields of `CONNECT`.
    pub(super) says: Value,
    pub(super) signer: Option<&'a KeyPair>,
    pub(super) certificate: Option<&'a str>,
    pub(super) bytes: usize,
}

pub(super) const SUBJECT: &str = "orders";

/// A server with all listeners that its program has.
pub(super) struct House<'a> {
    pub(super) server: Server,
    pub(super) doors: Vec<Door>,
    certificates: &'a Certificates,
    folder: Folder,
}

/// Further options of the `tls` block of each port. Without any for the gateway, there is none.
#[derive(Clone, Copy)]
pub(super) struct TlsOptions<'a> {
    pub(super) client: &'a str,
    pub(super) websocket: &'a str,
    pub(super) gateway: Option<&'a str>,
    pub(super) console: &'a str,
}

impl Door {
    pub(super) fn is_websocket(self) -> bool {
        matches!(
            self,
            Door::Websocket | Door::WebsocketOverHttp2 | Door::Console
        )
    }
}

impl<'a> TlsOptions<'a> {
    pub(super) fn all(options: &'a str) -> TlsOptions<'a> {
        TlsOptions {
            client: options,
            websocket: options,
            gateway: Some(options),
            console: options,
        }
    }
}

impl<'a> Visitor<'a> {
    pub(super) fn saying(says: Value) -> Visitor<'a> {
        Visitor {
            says,
            ..Visitor::default()
        }
    }

    pub(super) fn signing(says: Value, signer: &'a KeyPair) -> Visitor<'a> {
        Visitor {
            signer: Some(signer),
            ..Visitor::saying(says)
        }
    }
}

impl<'a> House<'a> {
    pub(super) fn start(
        launch: &Launch,
        certificates: &'a Certificates,
        tls: TlsOptions<'_>,
        config: &str,
    ) -> House<'a> {
        let folder = Folder::create().expect("a folder");
        let block = |more: &str| certificates.block(&format!("timeout: 60\n{more}"));
        let mut doors = vec![Door::Plain, Door::Tls, Door::Websocket];
        let mut http2 = "";
        let mut config = format!("{config}\nallow_non_tls: true\n{}\n", block(tls.client));
        if launch.is_trunkline() {
            http2 = "http2: true";
            doors.extend([Door::WebsocketOverHttp2, Door::UnixSocket, Door::Console]);
            config += &format!("console {{ {LISTEN}\n{} }}\n", block(tls.console));
            config += &format!("unix_socket: {:?}\n", folder.path().join("s"));
            if let Some(more) = tls.gateway {
                doors.push(Door::Gateway);
                config += &format!("http_gateway {{ {LISTEN}\n{} }}\n", block(more));
            }
        }
        let own = block(tls.websocket);
        config += &format!("websocket {{ {LISTEN}\nhandshake_timeout: 60\n{http2}\n{own} }}");
        House {
            server: launch
                .clone()
                .config_line(&config)
                .start()
                .expect("the server starts"),
            doors,
            certificates,
            folder,
        }
    }

    /// Asserts that a visitor meets the same at all doors.
    pub(super) fn expect(&self, what: &str, visitor: &Visitor<'_>, expected: Outcome) {
        self.expect_each(what, visitor, |_| expected);
    }

    pub(super) fn expect_each(
        &self,
        what: &str,
        visitor: &Visitor<'_>,
        expected: impl Fn(Door) -> Outcome,
    ) {
        let doors = self.doors.iter().copied();
        let found: Vec<_> = doors
            .clone()
            .map(|door| (door, self.visit(door, visitor)))
            .collect();
        let expected: Vec<_> = doors.map(|door| (door, expected(door))).collect();
        assert_eq!(found, expected, "{what}");
    }

    pub(super) fn visit(&self, door: Door, visitor: &Visitor<'_>) -> Outcome {
        let tls = self
            .certificates
            .client_of(rustls::ALL_VERSIONS, visitor.certificate);
        let answer = match door {
            Door::Gateway => self.ask_gateway(visitor, &tls),
            _ => self.talk(door, visitor, tls),
        };
        match answer.map(|answer| answer.to_lowercase()) {
            Ok(text) if text.contains("authorization violation") => Outcome::Rejected,
            Ok(text) if text.contains("permissions violation") => Outcome::Denied,
            Ok(text) if text.contains("maximum payload") => Outcome::TooLarge,
            Ok(text) if text.contains("connections exceeded") => Outcome::Full,
            Ok(text) if text.contains("pong") || text.starts_with("http/1.0 204") => {
                Outcome::Published
            }
            Ok(text) => panic!("{door:?}: {text}"),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => panic!("{door:?} is silent"),
            Err(_) => Outcome::Closed,
        }
    }

    /// Returns the line that decides.
    fn talk(
        &self,
        door: Door,
        visitor: &Visitor<'_>,
        tls: Arc<ClientConfig>,
    ) -> io::Result<String> {
        let websocket = match door {
            Door::Console => self.server.listener("console"),
            _ => self.server.websocket(),
        };
        let mut stream: Box<dyn Stream> = match door {
            Door::Websocket | Door::Console => {
                let mut stream = secured(tcp(websocket)?, &tls);
                stream.write_all(request(websocket, "").as_bytes())?;
                stream
            }
            Door::WebsocketOverHttp2 => patient(over_http2(websocket, tls.clone())?)?,
            Door::UnixSocket => patient(UnixStream::connect(self.folder.path().join("s"))?)?,
            _ => tcp(self.server.address())?,
        };
        let greeting = line_with(&mut stream, &["INFO {"])?;
        let info: Value = serde_json::from_str(&greeting["INFO ".len()..])?;
        if door == Door::Tls {
            stream = secured(stream, &tls);
        }
        let mut connect = visitor.says.clone();
        connect["verbose"] = json!(false);
        if let Some(signer) = visitor.signer {
            connect["sig"] = json!(signature(signer, info["nonce"].as_str().expect("a nonce")));
        }
        let size = visitor.bytes;
        let payload = "x".repeat(visitor.bytes);
        let mut answer = String::new();
        for text in [
            format!("CONNECT {connect}"),
            format!("PUB {SUBJECT} {size}\r\n{payload}"),
        ] {
            let mut bytes = format!("{text}\r\nPING\r\n").into_bytes();
            if door.is_websocket() {
                bytes = frame(FrameHeader::new(Opcode::Binary, bytes.len()), &bytes);
            }
            // If the server has closed the connection, its last line says why.
            let _ = stream.write_all(&bytes);
            answer = line_with(&mut stream, &["PONG", "-ERR"])?;
            if answer.starts_with("-ERR") {
                break;
            }
        }
        Ok(answer)
    }

    /// Returns the whole response.
    fn ask_gateway(&self, visitor: &Visitor<'_>, tls: &Arc<ClientConfig>) -> io::Result<String> {
        let post = |authorization: &str| -> io::Result<String> {
            let size = visitor.bytes;
            let payload = "x".repeat(visitor.bytes);
            let mut stream = secured(tcp(self.server.gateway())?, tls);
            let request = format!(
                "POST /v1/publish/{SUBJECT} HTTP/1.0\r\nHost: localhost\r\n\
                 Authorization: {authorization}\r\nContent-Length: {size}\r\n\r\n{payload}"
            );
            stream.write_all(request.as_bytes())?;
            let mut response = Vec::new();
            match stream.read_to_end(&mut response) {
                Err(error) if response.is_empty() => Err(error),
                _ if response.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(String::from_utf8_lossy(&response).into_owned()),
            }
        };
        let says = |field: &str| visitor.says[field].as_str().unwrap_or_default();
        let nkey = says("nkey");
        let jwt = says("jwt");
        if let Some(signer) = visitor.signer {
            let challenge = post("Nkey")?;
            let (_, nonce) = challenge.split_once("nonce=\"").expect("a challenge");
            let (nonce, _) = nonce.split_once('"').expect("a challenge");
            let sig = signature(signer, nonce);
            return post(&format!(
                "Nkey nonce={nonce}, sig={sig}, nkey={nkey}, jwt={jwt}"
            ));
        }
        match (says("user"), [jwt, says("auth_token")].concat()) {
            ("", token) if token.is_empty() => post(""),
            ("", token) => post(&format!("Bearer {token}")),
            (user, _) => {
                let pair = format!("{user}:{}", says("pass"));
                post(&format!("Basic {}", BASE64.encode(pair.as_bytes())))
            }
        }
    }
}

const LISTEN: &str = "listen: \"127.0.0.1:-1\"";

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

fn tcp(address: SocketAddr) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(WITHIN))?;
    Ok(Box::new(stream))
}

fn patient(stream: UnixStream) -> io::Result<Box<dyn Stream>> {
    stream.set_read_timeout(Some(WITHIN))?;
    Ok(Box::new(stream))
}

fn secured(stream: Box<dyn Stream>, tls: &Arc<ClientConfig>) -> Box<dyn Stream> {
    let name = "localhost".try_into().expect("a name");
    let connection = ClientConnection::new(Arc::clone(tls), name).expect("a configuration");
    Box::new(StreamOwned::new(connection, stream))
}

/// Reads up to the end of the first line with one of these texts, and returns the line from there
/// on. That skips the heads of frames, which servers do not mask.
fn line_with(stream: &mut dyn Read, texts: &[&str]) -> io::Result<String> {
    let mut line = Vec::new();
    loop {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        line.extend(byte);
        if line.ends_with(b"\r\n") {
            let whole = String::from_utf8_lossy(&line).into_owned();
            if let Some(start) = texts.iter().find_map(|text| whole.find(text)) {
                return Ok(whole[start..].to_owned());
            }
            line.clear();
        }
    }
}

/// A socket whose bytes are those of a WebSocket on a stream of HTTP/2.
fn over_http2(address: SocketAddr, tls: Arc<ClientConfig>) -> io::Result<UnixStream> {
    let (near, far) = UnixStream::pair()?;
    far.set_nonblocking(true)?;
    let mut config = Arc::unwrap_or_clone(tls);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    // An error ends the socket, which the visitor sees.
    std::thread::spawn(move || runtime.block_on(relay(address, config, far)));
    Ok(near)
}

async fn relay(address: SocketAddr, config: ClientConfig, far: UnixStream) -> io::Result<()> {
    let socket = tokio::net::TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = connector
        .connect("localhost".try_into().expect("a name"), socket)
        .await?;
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut requests, connection) = handshake.await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    let request = hyper::Request::connect("https://localhost/")
        .extension(Protocol::from_static("websocket"))
        .header("sec-websocket-version", "13")
        .body(String::new())
        .expect("a request");
    let response = requests
        .send_request(request)
        .await
        .map_err(io::Error::other)?;
    let upgraded = hyper::upgrade::on(response)
        .await
        .map_err(io::Error::other)?;
    let (mut from_server, mut to_server) = tokio::io::split(TokioIo::new(upgraded));
    let (mut from_client, mut to_client) = tokio::net::UnixStream::from_std(far)?.into_split();
    tokio::spawn(async move {
        tokio::io::copy(&mut from_client, &mut to_server).await?;
        tokio::io::AsyncWriteExt::shutdown(&mut to_server).await
    });
    tokio::io::copy(&mut from_server, &mut to_client)
        .await
        .map(drop)
}
