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
use trunkline_protocols::wire::handshake::{HandshakeInfo, Relayed};
use trunkline_protocols::wire::listener::ListenerPolicies;

/// The SIDs of the session's two subscriptions.
const INBOX: usize = 0;
pub(super) const EVENTS: usize = 1;

pub(super) struct Session {
    conversation: LocalClient,
    pub(super) info: Info,
    pub(super) failures: FailureCounter,
    /// The secret token in the session's reply subjects. `subscribed_prefix` is the inbox prefix
    /// that is currently subscribed.
    inbox: String,
    prefix: Option<ProtocolWord>,
    requests: u64,
    /// Whether the server may still respond to an earlier request, or may have closed the session.
    is_unsettled: bool,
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
}

/// How a request waits for its reply.
pub(super) struct ReplyOptions {
    pub(super) inbox_prefix: ProtocolWord,
    pub(super) timeout: Duration,
}

impl Session {
    /// Connects to a shard and reads its `INFO`.
    pub(super) async fn open(client: &HttpClient) -> Result<Session, Failure> {
        let (ours, theirs) = socket_pair()?;
        let facts = HandshakeInfo {
            secured: client.secured.clone(),
            introduction: None,
        };
        client
            .hand_over(
                theirs,
                Some(Relayed {
                    facts,
                    framing: None,
                }),
            )
            .await;
        let inbox = client.server.secrets.borrow_mut().name();
        let conversation = LocalClient::on(ours);
        let mut session = Session {
            conversation,
            info: Info::default(),
            failures: client.failures.clone(),
            inbox,
            prefix: None,
            requests: 0,
            is_unsettled: false,
            policies: client.policies.clone(),
        };
        session.hear().await?;
        Ok(session)
    }

    /// Logs in. `credentials` is an object with fields of `CONNECT`.
    pub(super) async fn log_in(mut self, mut credentials: Value) -> Result<Session, Failure> {
        let headers = self.info.headers;
        for (name, value) in [
            ("verbose", false),
            ("pedantic", false),
            ("headers", headers),
            ("no_responders", headers),
        ] {
            credentials[name] = json!(value);
        }
        credentials["lang"] = json!("http");
        self.order(&format!("CONNECT {credentials}\r\n")).await?;
        Ok(self)
    }

    /// Publishes a message, and waits until the server has processed it.
    pub(super) async fn publish(
        &mut self,
        subject: &ProtocolWord,
        content: &Content,
    ) -> Result<(), Failure> {
        self.write(subject, "", content)?;
        self.order("").await
    }

    /// Subscribes with the SID [`EVENTS`], and waits until the subscription is active. Returns the
    /// first message if it has already arrived.
    pub(super) async fn subscribe(
        &mut self,
        pattern: &ProtocolWord,
        queue: Option<&ProtocolWord>,
    ) -> Result<Option<ReceivedMessage>, Failure> {
        let queue = queue.map_or("", ProtocolWord::as_str);
        let lines = format!("SUB {} {queue} {EVENTS}\r\nPING\r\n", pattern.as_str());
        let sent = self.conversation.send(lines.as_bytes()).await;
        sent.map_err(|error| self.disconnect_failure(error))?;
        loop {
            match self.hear().await? {
                ClientEvent::Pong => return Ok(None),
                ClientEvent::Message(first) if first.subscription == EVENTS => {
                    return Ok(Some(first));
                }
                _ => {}
            }
        }
    }

    /// Subscribes to `<inbox>.*` with the SID [`EVENTS`], and returns the inbox.
    pub(super) async fn subscribe_inbox(
        &mut self,
        options: &ReplyOptions,
    ) -> Result<ProtocolWord, Failure> {
        let inbox = format!("{}.{}-all", options.inbox_prefix.as_str(), self.inbox);
        self.order(&format!("SUB {inbox}.* {EVENTS}\r\n")).await?;
        ProtocolWord::literal(&inbox)
    }

    /// A name unique to this session. It is only half of the inbox token, so it does not reveal the
    /// inbox.
    pub(super) fn name(&self) -> &str {
        &self.inbox[..self.inbox.len() / 2]
    }

    /// Sends a request and returns the first reply, or `None` if there are no responders.
    pub(super) async fn request(
        &mut self,
        subject: &ProtocolWord,
        content: &Content,
        options: &ReplyOptions,
    ) -> Result<Option<ReceivedMessage>, Failure> {
        let inbox = format!("{}.{}", options.inbox_prefix.as_str(), self.inbox);
        // Confirm the subscription first, so that no request is sent whose reply the user may not
        // read.
        if self.prefix.take().as_ref() != Some(&options.inbox_prefix) {
            self.order(&format!("UNSUB {INBOX}\r\nSUB {inbox}.* {INBOX}\r\n"))
                .await?;
        }
        self.prefix = Some(options.inbox_prefix.clone());
        self.requests += 1;
        let reply = format!("{inbox}.{}", self.requests);
        self.write(subject, &reply, content)?;
        self.is_unsettled = true;
        let answer = async {
            loop {
                if let ClientEvent::Message(message) = self.hear().await?
                    && message.subject == reply
                {
                    self.is_unsettled = false;
                    return Ok(Some(message).filter(|message| !has_status(message, "503")));
                }
            }
        };
        let late = |_| Failure::new(StatusCode::GATEWAY_TIMEOUT, "timed out waiting for a reply");
        tokio::time::timeout(options.timeout, answer)
            .await
            .map_err(late)?
    }

    /// Whether the session can be reused. Drains anything that arrived while it was idle.
    pub(super) async fn check_usable(&mut self) -> bool {
        let has_news = poll_once(self.hear()).await;
        match has_news {
            None if !self.is_unsettled => true,
            Some(Err(_)) => false,
            _ => self.order("").await.is_ok(),
        }
    }

    /// Receives the next event. Cancel-safe.
    pub(super) async fn hear(&mut self) -> Result<ClientEvent, Failure> {
        let heard = self.conversation.hear().await;
        match heard.map_err(|error| self.disconnect_failure(error))? {
            ClientEvent::Error(text) => Err(Failure::of_session(text)),
            ClientEvent::Info(json) => {
                self.info = serde_json::from_slice(&json).unwrap_or_default();
                Ok(ClientEvent::Info(json))
            }
            heard => Ok(heard),
        }
    }

    /// Queues a publish, which is flushed by the next `recv` or `round_trip`.
    pub(super) fn write(
        &mut self,
        subject: &ProtocolWord,
        reply: &str,
        content: &Content,
    ) -> Result<(), Failure> {
        if !self.info.headers && !content.headers.is_empty() {
            return Err(Failure::bad("this server does not support headers"));
        }
        self.conversation.queue_request(
            subject.as_str(),
            reply,
            &content.headers,
            &content.payload,
        );
        Ok(())
    }

    /// Converts the loss of the connection to the shard into a failure.
    fn disconnect_failure(&self, error: io::Error) -> Failure {
        match self.policies.has_changed() {
            Ok(_) => error.into(),
            Err(_) => Failure::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "the server is shutting down",
            ),
        }
    }

    /// Sends `lines` followed by a `PING`, and waits for the `PONG`. Returns the first error
    /// received.
    async fn order(&mut self, lines: &str) -> Result<(), Failure> {
        // If the server has closed the session, keep reading: its last `-ERR` gives the reason.
        if self
            .conversation
            .send(format!("{lines}PING\r\n").as_bytes())
            .await
            .is_err()
        {
            self.conversation.discard_unwritten();
        }
        let mut outcome = Ok(());
        loop {
            match self.conversation.hear().await {
                Ok(ClientEvent::Pong) => break,
                Ok(ClientEvent::Error(text)) => {
                    outcome = outcome.and(Err(Failure::of_session(text)))
                }
                Ok(_) => {}
                Err(error) => return outcome.and(Err(self.disconnect_failure(error))),
            }
        }
        self.is_unsettled = false;
        outcome
    }
}
