//! The NATS Streaming adapter's requests to the JetStream API. A stream may be between leaders, so
//! a request is retried until it gets a response or times out. Every request must therefore be
//! idempotent. *Control path.*

use super::channels::ChannelCall;
use super::groups::GroupCall;
use super::subjects::CALL_RESPONSE;
use super::timers::Timer;
use super::{Adapter, Io};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::errors;
use trunkline_jetstream::json::{self, UnknownFields};
use trunkline_jetstream::stream::{OutboundMessage, Publication, StreamEffect};

pub(super) const STREAM_NOT_FOUND: u16 = errors::STREAM_NOT_FOUND.err_code;
pub(super) const CONSUMER_NOT_FOUND: u16 = errors::CONSUMER_NOT_FOUND.err_code;
pub(super) const NAME_IN_USE: u16 = errors::STREAM_NAME_IN_USE.err_code;

/// Transient errors: no leader, unknown outcome, offline, too many requests. 0 stands for a failure
/// that has no JetStream error code.
const TRANSIENT_ERRORS: [u16; 8] = [0, 10008, 10051, 10118, 10119, 10167, 10194, 10195];

const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const ERROR_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a request is retried. Clients have timed out by then.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// What a request is for, which determines the handler of its response.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    /// The page of the stream list that starts at this offset.
    List(usize),
    /// The info of a stream that may be a channel.
    Lookup(String),
    /// An update of this stream's limits.
    Update(String),
    Channel(u64, ChannelCall),
    Group(u64, GroupCall),
}

#[derive(Debug)]
pub(super) struct Call {
    subject: Vec<u8>,
    body: Vec<u8>,
    pub(super) purpose: Purpose,
    started_at: MonoTime,
    /// The last transient failure.
    failure: Option<ApiError>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ApiError {
    #[serde(rename = "err_code")]
    pub(super) code: u16,
    #[serde(rename = "description")]
    pub(super) text: String,
}

/// The payload of a successful response, or the error.
pub(super) type Outcome<'a> = Result<&'a [u8], ApiError>;

impl ApiError {
    pub(super) fn new(text: impl Into<String>) -> ApiError {
        ApiError {
            code: 0,
            text: text.into(),
        }
    }

    fn unavailable() -> ApiError {
        ApiError::new(errors::CLUSTER_NOT_AVAILABLE.description)
    }

    pub(super) fn is_transient(&self) -> bool {
        TRANSIENT_ERRORS.contains(&self.code)
    }
}

pub(super) fn parse_response<'a>(response: &Publication<'a>) -> Outcome<'a> {
    #[derive(Deserialize)]
    struct Response {
        error: Option<ApiError>,
    }

    match serde_json::from_slice(response.payload) {
        Ok(Response { error: None }) => Ok(response.payload),
        Ok(Response { error: Some(error) }) => Err(error),
        Err(_) => Err(ApiError::unavailable()),
    }
}

pub(super) fn parse_outcome<T: DeserializeOwned>(outcome: Outcome<'_>) -> Result<T, ApiError> {
    json::read(outcome?, UnknownFields::Ignore).map_err(ApiError::new)
}

impl Adapter {
    /// Sends a request to `$JS.API.<subject>`, and returns its id.
    pub(super) fn call_api(&mut self, call: &str, body: Vec<u8>, purpose: Purpose) -> u64 {
        self.request(format!("$JS.API.{call}").into_bytes(), body, purpose)
    }

    pub(super) fn request(&mut self, subject: Vec<u8>, body: Vec<u8>, purpose: Purpose) -> u64 {
        let id = self.new_id();
        let call = Call {
            subject,
            body,
            purpose,
            started_at: self.time.now,
            failure: None,
        };
        self.send_call(id, call);
        id
    }

    fn send_call(&mut self, id: u64, call: Call) {
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: call.subject.clone(),
            reply: self.subjects.reply_subject(CALL_RESPONSE, id),
            payload: call.body.clone(),
            is_for_origin: true,
            ..OutboundMessage::default()
        }));

        let elapsed = self.time.now.since(call.started_at);
        self.set_timer(Timer::Call(id), RETRY_DELAY_MIN.max(elapsed / 2));
        self.calls.insert(id, call);
    }

    pub(super) fn cancel_call(&mut self, id: u64) -> Option<Call> {
        self.timers.cancel(Timer::Call(id));
        self.calls.remove(&id)
    }

    pub(super) fn retry_call(&mut self, id: u64, io: &mut Io<'_>) {
        let call = self
            .cancel_call(id)
            .expect("a call's timer is cancelled with the call");
        if self.time.now.since(call.started_at) < CALL_TIMEOUT {
            return self.send_call(id, call);
        }

        let failure = call.failure.unwrap_or_else(ApiError::unavailable);
        self.finish_call(call.purpose, Err(failure), io);
    }

    pub(super) fn handle_response(&mut self, id: u64, response: &Publication<'_>, io: &mut Io<'_>) {
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let steps = cost::STREAM_REQUEST + response.payload.len() * cost::JSON_BYTE;
        io.log.meter.count(steps);

        let outcome = match call.purpose {
            // Acks that found no consumer are not resent, so any response ends the wait.
            Purpose::Group(_, GroupCall::AwaitAcks) => Ok(response.payload),
            _ => parse_response(response),
        };
        match outcome {
            Err(failure) if failure.is_transient() => {
                call.failure = Some(failure);
                let elapsed = self.time.now.since(call.started_at);
                self.set_timer(Timer::Call(id), ERROR_RETRY_DELAY.max(elapsed / 4));
            }
            outcome => {
                let call = self.cancel_call(id).expect("the call was just looked up");
                self.finish_call(call.purpose, outcome, io);
            }
        }
    }

    fn finish_call(&mut self, purpose: Purpose, outcome: Outcome<'_>, io: &mut Io<'_>) {
        match purpose {
            Purpose::List(offset) => self.handle_stream_list(offset, outcome),
            Purpose::Lookup(stream) => self.handle_lookup(&stream, outcome),
            Purpose::Update(stream) => self.handle_update(&stream, outcome),
            Purpose::Channel(id, call) => self.handle_channel_response(id, call, outcome),
            Purpose::Group(id, call) => self.handle_group_response(id, call, outcome, io),
        }
    }
}
