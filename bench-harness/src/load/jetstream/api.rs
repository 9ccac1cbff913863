//! A blocking client for the JetStream API, used before and after a load.

use crate::load::{Address, LoadError, SingleClient, Target, tag};
use crate::scenario::API_PREFIX;
use crate::wire::nats::Nats;
use crate::wire::{Message, Wire};
use serde_json::Value;
use std::time::{Duration, Instant};

pub(crate) struct Api {
    address: Address,
    client: SingleClient,
    /// The prefix of the reply subjects.
    inbox: String,
    api_prefix: String,
    asked: u64,
    answer_within: Duration,
}

impl Api {
    pub(crate) fn open(target: &Target) -> Result<Api, LoadError> {
        let inbox = format!("{}.{}.api.", target.inbox_prefix, tag());
        Ok(Api {
            address: target.address.clone(),
            client: SingleClient::open(target, "api", vec![format!("{inbox}*")])?,
            inbox,
            api_prefix: target.api_prefix.clone(),
            asked: 0,
            answer_within: RESPONSE_TIMEOUT,
        })
    }

    /// Sets the request timeout. Use a short one for requests that are retried, because a cluster
    /// drops requests during an election.
    pub(crate) fn with_timeout(self, answer_within: Duration) -> Api {
        Api {
            answer_within,
            ..self
        }
    }

    /// The server's name, as it appears in API responses.
    pub(super) fn server_name(&self) -> &str {
        &self.client.greeting.name
    }

    /// Prepends the API prefix to a request such as `STREAM.INFO.name`.
    pub(super) fn subject(&self, what: &str) -> String {
        format!("{}.{what}", self.api_prefix)
    }

    /// Sends a request, such as `STREAM.INFO.name`, and returns the response. An error response
    /// becomes an `Err`.
    pub(crate) fn request(&mut self, what: &str, body: &Value) -> Result<Value, LoadError> {
        let reply = self.inbox();
        self.publish(
            self.subject(what).as_bytes(),
            &reply,
            body.to_string().as_bytes(),
        );
        let mut answer = None;
        let begun = Instant::now();
        while answer.is_none() {
            if begun.elapsed() > self.answer_within {
                return Err(self.refused(what, "no response"));
            }
            self.turn(&mut |message| {
                if message.subject == reply.as_bytes() {
                    answer = Some((message.is_no_responders, message.payload.to_vec()));
                }
            })?;
        }
        let (is_off, payload) = answer.unwrap_or_default();
        if is_off {
            let reason = match self.api_prefix.as_str() {
                API_PREFIX => "JetStream is not enabled. Start it with `-js`".to_owned(),
                prefix => format!("nothing responds on {prefix}. Check the JetStream domain"),
            };
            return Err(self.refused(what, &reason));
        }
        let answer: Value = serde_json::from_slice(&payload)
            .map_err(|_| self.refused(what, &String::from_utf8_lossy(&payload)))?;
        match answer["error"]["description"].as_str() {
            Some(reason) => Err(self.refused(what, reason)),
            None => Ok(answer),
        }
    }

    /// A new reply subject.
    pub(crate) fn inbox(&mut self) -> String {
        self.asked += 1;
        format!("{}{}", self.inbox, self.asked)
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
    /// [`turn_numbered`](Self::turn_numbered) reports the number with the response.
    pub(crate) fn publish_numbered(
        &mut self,
        subject: &[u8],
        number: u64,
        id: Option<&str>,
        payload: &[u8],
    ) {
        let reply = format!("{}{NUMBERED}{number}", self.inbox);
        let Some(id) = id else {
            return self.publish(subject, &reply, payload);
        };
        let out = self.client.outbox();
        Nats::publish_with_id(out, subject, reply.as_bytes(), id, payload);
    }

    /// Like `poll`, but reports only responses to numbered messages, each with its number. Waits at
    /// most `wait`.
    pub(crate) fn turn_numbered(
        &mut self,
        wait: Duration,
        each: &mut dyn FnMut(u64, &Message<'_>),
    ) -> Result<(), LoadError> {
        let inbox_length = self.inbox.len();
        self.client.turn(wait, &mut |message| {
            let rest = message.subject.get(inbox_length..).unwrap_or_default();
            let digits = rest.strip_prefix(NUMBERED.as_bytes()).unwrap_or_default();
            let number = std::str::from_utf8(digits)
                .ok()
                .and_then(|text| text.parse().ok());
            if let Some(number) = number {
                each(number, message);
            }
        })
    }

    /// Sends pending output, and reads once. Waits briefly if there is nothing to read.
    pub(crate) fn turn(&mut self, each: &mut dyn FnMut(&Message<'_>)) -> Result<(), LoadError> {
        self.client.turn(TICK, each)
    }

    pub(crate) fn refused(&self, what: &str, said: &str) -> LoadError {
        LoadError::JetStream {
            address: self.address.clone(),
            asked: what.to_owned(),
            said: said.to_owned(),
        }
    }
}

/// Precedes the number in a reply subject.
const NUMBERED: &str = "m";
/// Default request timeout. Deleting a large stream can take several seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(50);
