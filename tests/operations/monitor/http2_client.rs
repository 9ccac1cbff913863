//! A client for monitoring pages with HTTP/2 over TLS.

use hyper::Request;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

/// A connection to a server whose certificate is for `localhost`.
#[derive(Debug)]
pub(crate) struct Http2Client {
    runtime: Runtime,
    requests: SendRequest<String>,
    connection: JoinHandle<()>,
}

impl Http2Client {
    pub(crate) fn connect(address: SocketAddr, config: &Arc<ClientConfig>) -> io::Result<Self> {
        let mut config = ClientConfig::clone(config);
        config.alpn_protocols = vec![b"h2".to_vec()];
        let runtime = Builder::new_current_thread()
            .enable_io()
            .enable_time()
            .build()?;
        let (requests, connection) = runtime.block_on(async {
            let stream = tokio::net::TcpStream::connect(address).await?;
            let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
            let stream = TlsConnector::from(Arc::new(config))
                .connect(name, stream)
                .await?;
            if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
                return Err(io::Error::other("HTTP/2 was not agreed on"));
            }
            let (requests, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream))
                .await
                .map_err(io::Error::other)?;
            let connection = tokio::spawn(async move { drop(connection.await) });
            Ok((requests, connection))
        })?;
        Ok(Self {
            runtime,
            requests,
            connection,
        })
    }

    /// Requests all pages at once. Returns their statuses and texts.
    pub(crate) fn get(&mut self, pages: &[&str]) -> io::Result<Vec<(u16, String)>> {
        let asked: Vec<_> = pages.iter().map(|page| self.ask(page)).collect();
        self.runtime.block_on(async {
            let mut replies = Vec::new();
            for reply in asked {
                let mut reply = reply.await.map_err(io::Error::other)?;
                let body = read(reply.body_mut()).await?;
                let text = String::from_utf8_lossy(&body).into_owned();
                replies.push((reply.status().as_u16(), text));
            }
            Ok(replies)
        })
    }

    /// Sends `HEAD`. Returns the bytes of the body, which should be none.
    pub(crate) fn head(&mut self, page: &str) -> io::Result<usize> {
        let request = Request::head(format!("https://localhost{page}")).body(String::new());
        let asked = self.requests.send_request(request.expect("a request"));
        self.runtime.block_on(async {
            let mut reply = asked.await.map_err(io::Error::other)?;
            Ok(read(reply.body_mut()).await?.len())
        })
    }

    /// Requests a page, reads only the head, and waits until the server closes the connection.
    /// Fails if it does not.
    pub(crate) fn starve(mut self, page: &str, within: Duration) -> io::Result<()> {
        let asked = self.ask(page);
        self.runtime.block_on(async {
            let reply = asked.await.map_err(io::Error::other)?;
            let ended = tokio::time::timeout(within, &mut self.connection).await;
            drop(reply);
            ended.map(drop).map_err(io::Error::other)
        })
    }

    /// Reads a page for `span`. Fails if it ends earlier.
    pub(crate) fn watch(&mut self, page: &str, span: Duration) -> io::Result<()> {
        let asked = self.ask(page);
        self.runtime.block_on(async {
            let mut reply = asked.await.map_err(io::Error::other)?;
            match tokio::time::timeout(span, read(reply.body_mut())).await {
                Err(_) => Ok(()),
                Ok(ended) => Err(io::Error::other(format!("{ended:?}"))),
            }
        })
    }

    /// Waits until the server closes the idle connection.
    pub(crate) fn rest(mut self, within: Duration) -> io::Result<()> {
        let ended = self
            .runtime
            .block_on(async { tokio::time::timeout(within, &mut self.connection).await });
        ended.map(drop).map_err(io::Error::other)
    }

    fn ask(
        &mut self,
        page: &str,
    ) -> impl Future<Output = hyper::Result<hyper::Response<Incoming>>> + use<> {
        let request = Request::get(format!("https://localhost{page}")).body(String::new());
        self.requests.send_request(request.expect("a request"))
    }
}

async fn read(body: &mut Incoming) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(frame) =
        std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await
    {
        let frame = frame.map_err(io::Error::other)?;
        if let Some(data) = frame.data_ref() {
            bytes.extend_from_slice(data);
        }
    }
    Ok(bytes)
}
