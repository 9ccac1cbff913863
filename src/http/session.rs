//! A NATS client session that the gateway runs on behalf of an HTTP client.
//!
//! Invariant: a session serves one request at a time, so every `-ERR` belongs to that request.

use super::HttpClient;
use super::failures::FailureCounter;
use super::message::{Content, ProtocolWord, has_status};
use super::response::Failure;
use futures_lite::future::poll_once;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use std::io;
use std::time::Duration;
use tokio::sync::watch;
use trunkline_net::conversation::{ClientEvent, LocalClient, ReceivedMessage, socket_pair};
use trunkline_protocols::wire::handshake::{HandshakeInfo, RelayedHandshake};
use trunkline_protocols::wire::listener::ListenerPolicies;

/// The SIDs of the session's two subscriptions.
const INBOX_SID: usize = 0;
pub(super) const EVENTS_SID: usize = 1;

pub(super) struct Session {
    connection: LocalClient,
    pub(super) info: Info,
    pub(super) failures: FailureCounter,
    /// The secret token in the session's reply subjects. `subscribed_prefix` is the inbox prefix
    /// that is currently subscribed.
    inbox_token: String,
    subscribed_prefix: Option<ProtocolWord>,
    request_count: u64,
    /// Whether the server may still respond to an earlier request, or may have closed the session.
    needs_flush: bool,
    /// Used to detect a shutdown: the main thread drops the sender before it has the shards close
    /// their clients.
    policies: watch::Receiver<ListenerPolicies>,
}

/// The `INFO` fields that the gateway uses.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Info {
    pub(super) nonce: String,
    pub(super) max_payload: usize,
    headers: bool,
    /// Only in the `INFO` that follows the first `PONG`.
    remote_account: Option<String>,
}

/// How a request waits for its reply.
pub(super) struct ReplyOptions {
    pub(super) inbox_prefix: ProtocolWord,
    pub(super) timeout: Duration,
}

impl Session {
    /// Connects to a shard and reads its `INFO`.
    pub(super) async fn open(client: &HttpClient) -> Result<Session, Failure> {
        let (local_end, shard_end) = socket_pair()?;
        let info = HandshakeInfo {
            tls: client.tls_info.clone(),
            websocket: None,
        };
        let handshake = RelayedHandshake {
            info,
            framing: None,
        };
        client.send_to_shard(shard_end, Some(handshake)).await;

        let inbox_token = (client.server.secrets.lock().expect("a panic aborts")).next_name();
        let connection = LocalClient::new(local_end)?;
        let mut session = Session {
            connection,
            info: Info::default(),
            failures: client.failures.clone(),
            inbox_token,
            subscribed_prefix: None,
            request_count: 0,
            needs_flush: false,
            policies: client.policies.clone(),
        };
        session.recv().await?;
        Ok(session)
    }

    /// Logs in. `credentials` is an object with fields of `CONNECT`.
    pub(super) async fn log_in(mut self, mut credentials: Value) -> Result<Session, Failure> {
        let supports_headers = self.info.headers;
        for (name, value) in [
            ("verbose", false),
            ("pedantic", false),
            ("headers", supports_headers),
            ("no_responders", supports_headers),
        ] {
            credentials[name] = json!(value);
        }
        credentials["lang"] = json!("http");
        credentials["protocol"] = json!(1);
        self.round_trip(&format!("CONNECT {credentials}\r\n"))
            .await?;
        Ok(self)
    }

    /// The account that the session has just logged in to.
    pub(super) async fn account(mut self) -> Result<String, Failure> {
        loop {
            self.recv().await?;
            if let Some(account) = self.info.remote_account.take() {
                return Ok(account);
            }
        }
    }

    /// Publishes a message, and waits until the server has processed it.
    pub(super) async fn publish(
        &mut self,
        subject: &ProtocolWord,
        content: &Content,
    ) -> Result<(), Failure> {
        self.queue_publish(subject, "", content)?;
        self.round_trip("").await
    }

    /// Subscribes with the SID [`EVENTS_SID`], and waits until the subscription is active. Returns
    /// the first message if it has already arrived.
    pub(super) async fn subscribe(
        &mut self,
        pattern: &ProtocolWord,
        queue: Option<&ProtocolWord>,
    ) -> Result<Option<ReceivedMessage>, Failure> {
        let queue = queue.map_or("", ProtocolWord::as_str);
        let lines = format!("SUB {} {queue} {EVENTS_SID}\r\nPING\r\n", pattern.as_str());
        let sent = self.connection.send(lines.as_bytes()).await;
        sent.map_err(|error| self.disconnect_failure(error))?;

        loop {
            match self.recv().await? {
                ClientEvent::Pong => return Ok(None),
                ClientEvent::Message(first) if first.subscription == EVENTS_SID => {
                    return Ok(Some(first));
                }
                _ => {}
            }
        }
    }

    /// Subscribes to `<inbox>.*` with the SID [`EVENTS_SID`], and returns the inbox.
    pub(super) async fn subscribe_inbox(
        &mut self,
        options: &ReplyOptions,
    ) -> Result<ProtocolWord, Failure> {
        let inbox = format!("{}.{}-all", options.inbox_prefix.as_str(), self.inbox_token);
        self.round_trip(&format!("SUB {inbox}.* {EVENTS_SID}\r\n"))
            .await?;
        ProtocolWord::literal(&inbox)
    }

    /// A name unique to this session. It is only half of the inbox token, so it does not reveal the
    /// inbox.
    pub(super) fn name(&self) -> &str {
        &self.inbox_token[..self.inbox_token.len() / 2]
    }

    /// Sends a request and returns the first reply, or `None` if there are no responders.
    pub(super) async fn request(
        &mut self,
        subject: &ProtocolWord,
        content: &Content,
        options: &ReplyOptions,
    ) -> Result<Option<ReceivedMessage>, Failure> {
        let inbox = format!("{}.{}", options.inbox_prefix.as_str(), self.inbox_token);

        // Confirm the subscription first, so that no request is sent whose reply the user may not
        // read.
        if self.subscribed_prefix.take().as_ref() != Some(&options.inbox_prefix) {
            let lines = format!("UNSUB {INBOX_SID}\r\nSUB {inbox}.* {INBOX_SID}\r\n");
            self.round_trip(&lines).await?;
        }
        self.subscribed_prefix = Some(options.inbox_prefix.clone());

        self.request_count += 1;
        let reply = format!("{inbox}.{}", self.request_count);
        self.queue_publish(subject, &reply, content)?;
        self.needs_flush = true;

        let response = async {
            loop {
                if let ClientEvent::Message(message) = self.recv().await?
                    && message.subject == reply
                {
                    self.needs_flush = false;
                    return Ok(Some(message).filter(|message| !has_status(message, "503")));
                }
            }
        };
        let timed_out =
            |_| Failure::new(StatusCode::GATEWAY_TIMEOUT, "timed out waiting for a reply");
        tokio::time::timeout(options.timeout, response)
            .await
            .map_err(timed_out)?
    }

    /// Whether the session can be reused. Drains anything that arrived while it was idle.
    pub(super) async fn check_usable(&mut self) -> bool {
        let pending_event = poll_once(self.recv()).await;
        match pending_event {
            None if !self.needs_flush => true,
            Some(Err(_)) => false,
            _ => self.round_trip("").await.is_ok(),
        }
    }

    /// Receives the next event. Cancel-safe.
    pub(super) async fn recv(&mut self) -> Result<ClientEvent, Failure> {
        let event = self.connection.next_event().await;
        match event.map_err(|error| self.disconnect_failure(error))? {
            ClientEvent::Error(text) => Err(Failure::from_session_error(text)),
            ClientEvent::Info(json) => {
                self.info = serde_json::from_slice(&json).unwrap_or_default();
                Ok(ClientEvent::Info(json))
            }
            event => Ok(event),
        }
    }

    /// Queues a publish, which is flushed by the next `recv` or `round_trip`.
    pub(super) fn queue_publish(
        &mut self,
        subject: &ProtocolWord,
        reply: &str,
        content: &Content,
    ) -> Result<(), Failure> {
        if !self.info.headers && !content.headers.is_empty() {
            return Err(Failure::bad_request("this server does not support headers"));
        }
        self.connection
            .queue_request(subject.as_str(), reply, &content.headers, &content.payload);
        Ok(())
    }

    /// Converts the loss of the connection to the shard into a failure.
    fn disconnect_failure(&self, error: io::Error) -> Failure {
        if self.policies.has_changed().is_ok() {
            return error.into();
        }
        let text = "the server is shutting down";
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// Sends `lines` followed by a `PING`, and waits for the `PONG`. Returns the first error
    /// received.
    async fn round_trip(&mut self, lines: &str) -> Result<(), Failure> {
        // If the server has closed the session, keep reading: its last `-ERR` gives the reason.
        let lines = format!("{lines}PING\r\n");
        if self.connection.send(lines.as_bytes()).await.is_err() {
            self.connection.discard_unwritten();
        }

        let mut outcome = Ok(());
        loop {
            match self.connection.next_event().await {
                Ok(ClientEvent::Pong) => break,
                Ok(ClientEvent::Error(text)) => {
                    outcome = outcome.and(Err(Failure::from_session_error(text)))
                }
                Ok(_) => {}
                Err(error) => return outcome.and(Err(self.disconnect_failure(error))),
            }
        }
        self.needs_flush = false;
        outcome
    }
}
