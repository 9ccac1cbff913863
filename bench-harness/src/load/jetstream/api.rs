//! A blocking client for the JetStream API, used before and after a load.

use crate::load::{Address, LoadError, SingleClient, Target, random_tag};
use crate::scenario::API_PREFIX;
use crate::wire::nats::Nats;
use crate::wire::{Message, Wire};
use serde_json::Value;
use std::time::{Duration, Instant};

pub(crate) struct Api {
    address: Address,
    client: SingleClient,
    /// The prefix of the reply subjects.
    inbox_prefix: String,
    api_prefix: String,
    request_count: u64,
    timeout: Duration,
}

impl Api {
    pub(crate) fn open(target: &Target) -> Result<Api, LoadError> {
        let inbox_prefix = format!("{}.{}.api.", target.inbox_prefix, random_tag());
        Ok(Api {
            address: target.address.clone(),
            client: SingleClient::open(target, "api", vec![format!("{inbox_prefix}*")])?,
            inbox_prefix,
            api_prefix: target.api_prefix.clone(),
            request_count: 0,
            timeout: RESPONSE_TIMEOUT,
        })
    }

    /// Sets the request timeout. Use a short one for requests that are retried, because a cluster
    /// drops some requests during an election.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Api {
        Api { timeout, ..self }
    }

    /// The server's name, as it appears in API responses.
    pub(super) fn server_name(&self) -> &str {
        &self.client.greeting.name
    }

    /// Prepends the API prefix to a request such as `STREAM.INFO.name`.
    pub(super) fn subject(&self, endpoint: &str) -> String {
        format!("{}.{endpoint}", self.api_prefix)
    }

    /// Sends a request, such as `STREAM.INFO.name`, and returns the response. An error response
    /// becomes an `Err`.
    pub(crate) fn request(&mut self, endpoint: &str, body: &Value) -> Result<Value, LoadError> {
        let reply = self.next_inbox();
        self.publish(
            self.subject(endpoint).as_bytes(),
            &reply,
            body.to_string().as_bytes(),
        );
        let mut response = None;
        let start = Instant::now();
        while response.is_none() {
            if start.elapsed() > self.timeout {
                return Err(self.request_error(endpoint, "no response"));
            }
            self.poll(&mut |message| {
                if message.subject == reply.as_bytes() {
                    response = Some((message.is_no_responders, message.payload.to_vec()));
                }
            })?;
        }
        let (is_no_responders, payload) = response.unwrap_or_default();
        if is_no_responders {
            let reason = match self.api_prefix.as_str() {
                API_PREFIX => "JetStream is not enabled. Start it with `-js`".to_owned(),
                prefix => format!("nothing responds on {prefix}. Check the JetStream domain"),
            };
            return Err(self.request_error(endpoint, &reason));
        }
        let response: Value = serde_json::from_slice(&payload)
            .map_err(|_| self.request_error(endpoint, &String::from_utf8_lossy(&payload)))?;
        match response["error"]["description"].as_str() {
            Some(reason) => Err(self.request_error(endpoint, reason)),
            None => Ok(response),
        }
    }

    /// A new reply subject.
    pub(crate) fn next_inbox(&mut self) -> String {
        self.request_count += 1;
        format!("{}{}", self.inbox_prefix, self.request_count)
    }

    /// Queues a publish, which the next `poll` sends.
    pub(crate) fn publish(&mut self, subject: &[u8], reply: &str, payload: &[u8]) {
        self.client.publish(subject, Some(reply), payload);
    }

    /// Like [`publish`](Self::publish), with a complete header block.
    pub(super) fn publish_with_header(
        &mut self,
        subject: &[u8],
        reply: &str,
        header: &[u8],
        payload: &[u8],
    ) {
        let out = self.client.outbox();
        Nats::publish_with_header(out, subject, Some(reply.as_bytes()), header, payload);
    }

    /// Publishes a numbered message, with an optional message id.
    /// [`poll_numbered`](Self::poll_numbered) reports the number with the response.
    pub(crate) fn publish_numbered(
        &mut self,
        subject: &[u8],
        number: u64,
        id: Option<&str>,
        payload: &[u8],
    ) {
        let reply = format!("{}{NUMBER_PREFIX}{number}", self.inbox_prefix);
        let Some(id) = id else {
            return self.publish(subject, &reply, payload);
        };
        let out = self.client.outbox();
        Nats::publish_with_id(out, subject, reply.as_bytes(), id, payload);
    }

    /// Like `poll`, but reports only responses to numbered messages, each with its number. Waits at
    /// most `wait`.
    pub(crate) fn poll_numbered(
        &mut self,
        wait: Duration,
        on_message: &mut dyn FnMut(u64, &Message<'_>),
    ) -> Result<(), LoadError> {
        let inbox_length = self.inbox_prefix.len();
        self.client.poll_messages(wait, &mut |message| {
            let rest = message.subject.get(inbox_length..).unwrap_or_default();
            let digits = rest
                .strip_prefix(NUMBER_PREFIX.as_bytes())
                .unwrap_or_default();
            let number = std::str::from_utf8(digits)
                .ok()
                .and_then(|text| text.parse().ok());
            if let Some(number) = number {
                on_message(number, message);
            }
        })
    }

    /// Sends pending output, and reads once. Waits briefly if there is nothing to read.
    pub(crate) fn poll(
        &mut self,
        on_message: &mut dyn FnMut(&Message<'_>),
    ) -> Result<(), LoadError> {
        self.client.poll_messages(POLL_TIMEOUT, on_message)
    }

    pub(crate) fn request_error(&self, endpoint: &str, message: &str) -> LoadError {
        LoadError::JetStream {
            address: self.address.clone(),
            request: endpoint.to_owned(),
            message: message.to_owned(),
        }
    }
}

/// Precedes the number in a reply subject.
const NUMBER_PREFIX: &str = "m";
/// Default request timeout. Deleting a large stream can take several seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
