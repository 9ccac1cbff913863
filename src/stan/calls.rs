//! The NATS Streaming adapter's requests to the JetStream API. A stream may be between leaders, so
//! a request is retried until it gets a response or times out. Every request must therefore be
//! idempotent. *Control path.*

use super::channels::ChannelCall;
use super::groups::GroupCall;
use super::subjects::ANSWER;
use super::timers::Timer;
use super::{Adapter, Io};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::errors;
use trunkline_jetstream::json::{self, UnknownFields};
use trunkline_jetstream::stream::{OutboundMessage, Publication, StreamEffect};

pub(super) const STREAM_NOT_FOUND: u16 = errors::STREAM_NOT_FOUND.err_code;
pub(super) const CONSUMER_NOT_FOUND: u16 = errors::CONSUMER_NOT_FOUND.err_code;
pub(super) const NAME_IN_USE: u16 = errors::STREAM_NAME_IN_USE.err_code;

/// Transient errors: no leader, unknown outcome, offline, too many requests. 0 stands for a failure
/// that has no JetStream error code.
const TRANSIENT_ERRORS: [u16; 8] = [0, 10008, 10051, 10118, 10119, 10167, 10194, 10195];

const REPEAT_FIRST: Duration = Duration::from_millis(500);
const REPEAT_AFTER_REFUSAL: Duration = Duration::from_millis(100);
/// How long a request is retried. Clients have timed out by then.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);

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
    began: Now,
    /// The last transient failure.
    failure: Option<Failure>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Failure {
    #[serde(rename = "err_code")]
    pub(super) code: u16,
    #[serde(rename = "description")]
    pub(super) text: String,
}

/// The payload of a successful response, or the error.
pub(super) type Outcome<'a> = Result<&'a [u8], Failure>;

impl Failure {
    pub(super) fn new(text: impl Into<String>) -> Failure {
        Failure {
            code: 0,
            text: text.into(),
        }
    }

    fn unavailable() -> Failure {
        Failure::new(errors::CLUSTER_NOT_AVAILABLE.description)
    }

    pub(super) fn is_transient(&self) -> bool {
        TRANSIENT_ERRORS.contains(&self.code)
    }
}

pub(super) fn outcome<'a>(answer: &Publication<'a>) -> Outcome<'a> {
    #[derive(Deserialize)]
    struct Answer {
        error: Option<Failure>,
    }

    match serde_json::from_slice(answer.payload) {
        Ok(Answer { error: None }) => Ok(answer.payload),
        Ok(Answer { error: Some(error) }) => Err(error),
        Err(_) => Err(Failure::unavailable()),
    }
}

pub(super) fn read<T: DeserializeOwned>(outcome: Outcome<'_>) -> Result<T, Failure> {
    json::read(outcome?, UnknownFields::Ignore).map_err(Failure::new)
}

impl Adapter {
    /// Sends a request to `$JS.API.<api_subject>`, and returns its id.
    pub(super) fn call(&mut self, call: &str, body: Vec<u8>, purpose: Purpose) -> u64 {
        self.request(format!("$JS.API.{call}").into_bytes(), body, purpose)
    }

    pub(super) fn request(&mut self, subject: Vec<u8>, body: Vec<u8>, purpose: Purpose) -> u64 {
        let number = self.new_number();
        let call = Call {
            subject,
            body,
            purpose,
            began: self.time.now,
            failure: None,
        };
        self.send_call(number, call);
        number
    }

    fn send_call(&mut self, number: u64, call: Call) {
        self.effects.push_back(StreamEffect::Send(OutboundMessage {
            to: call.subject.clone(),
            reply: self.subjects.own(ANSWER, number),
            payload: call.body.clone(),
            is_for_origin: true,
            ..OutboundMessage::default()
        }));
        let waited = self.time.now.since(call.began);
        self.wake(Timer::Call(number), REPEAT_FIRST.max(waited / 2));
        self.calls.insert(number, call);
    }

    pub(super) fn cancel_call(&mut self, number: u64) -> Option<Call> {
        self.timers.cancel(Timer::Call(number));
        self.calls.remove(&number)
    }

    pub(super) fn retry_call(&mut self, number: u64, io: &mut Io<'_>) {
        let call = self.cancel_call(number).expect("a call's timer is cancelled with the call");
        if self.time.now.since(call.began) < PATIENCE {
            return self.send_call(number, call);
        }
        let failure = call.failure.unwrap_or_else(Failure::unavailable);
        self.finish_call(call.purpose, Err(failure), io);
    }

    pub(super) fn take_answer(&mut self, number: u64, answer: &Publication<'_>, io: &mut Io<'_>) {
        let Some(call) = self.calls.get_mut(&number) else {
            return;
        };
        let steps = price::STREAM_REQUEST + answer.payload.len() * price::JSON_BYTE;
        io.log.meter.count(steps);
        let outcome = match call.purpose {
            // Acks that found no consumer are not resent, so any response ends the wait.
            Purpose::Group(_, GroupCall::AwaitAcks) => Ok(answer.payload),
            _ => outcome(answer),
        };
        match outcome {
            Err(failure) if failure.is_transient() => {
                call.failure = Some(failure);
                let waited = self.time.now.since(call.began);
                self.wake(Timer::Call(number), REPEAT_AFTER_REFUSAL.max(waited / 4));
            }
            outcome => {
                let call = self.cancel_call(number).expect("the call was just looked up");
                self.finish_call(call.purpose, outcome, io);
            }
        }
    }

    fn finish_call(&mut self, purpose: Purpose, outcome: Outcome<'_>, io: &mut Io<'_>) {
        match purpose {
            Purpose::List(offset) => self.handle_stream_list(offset, outcome),
            Purpose::Lookup(stream) => self.handle_lookup(&stream, outcome),
            Purpose::Update(stream) => self.take_update(&stream, outcome),
            Purpose::Channel(number, call) => self.channel_answered(number, call, outcome),
            Purpose::Group(number, call) => self.group_answered(number, call, outcome, io),
        }
    }
}
