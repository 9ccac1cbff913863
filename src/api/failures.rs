//! Converts JetStream errors and statuses to failures for the monitor. *Control path.*
//!
//! Responses are inspected in their serialized form, as they are sent. Every error is therefore
//! counted, wherever it originated, and raises an alert unless this module lists it as expected.

use crate::config::StreamConfig;
use crate::errors::{self, ApiError};
use crate::ledger::Attempt;
use crate::requests::Call;
use serde::Deserialize;
use std::borrow::Cow;
use trunkline_base::failures::{Failure, Outcome, Reason};

/// The prefix of every API response, which starts with its `type` field.
pub const API_RESPONSE_PREFIX: &[u8] = br#"{"type":"io.nats.jetstream.api."#;

/// Errors that applications provoke in normal operation, and treat as a plain "no".
const EXPECTED: &[ApiError] = &[
    errors::CONSUMER_NAME_IN_USE,
    errors::NO_MESSAGE_FOUND,
    errors::SEQUENCE_NOT_FOUND,
    errors::STREAM_NAME_IN_USE,
    errors::STREAM_WRONG_LAST_MSG_ID,
    errors::STREAM_WRONG_LAST_SEQUENCE,
    errors::CONSUMER_ALREADY_EXISTS,
    errors::CONSUMER_DOES_NOT_EXIST,
    errors::STREAM_WRONG_LAST_SEQUENCE_IN_BATCH,
];

/// Errors that are expected in response to an info, delete or update request.
const NOT_FOUND_ERRORS: &[ApiError] = &[errors::CONSUMER_NOT_FOUND, errors::STREAM_NOT_FOUND];

/// Errors whose details are numbers or the server's own words. The details of any other error may
/// quote a request or a stored message.
const WITHOUT_CONTENT: &[ApiError] = &[
    errors::ATOMIC_PUBLISH_TOO_LARGE,
    errors::CONSUMER_DESCRIPTION_TOO_LONG,
    errors::CONSUMER_INACTIVE_THRESHOLD_EXCESS,
    errors::CONSUMER_MAX_PENDING_ACK_EXCESS,
    errors::CONSUMER_MAX_REQUEST_BATCH_EXCEEDED,
    errors::CONSUMER_METADATA_LENGTH,
    errors::CONSUMER_NAME_TOO_LONG,
    errors::CONSUMER_OFFLINE,
    errors::CONSUMER_STORE_FAILED,
    errors::SEQUENCE_NOT_FOUND,
    errors::STREAM_OFFLINE,
    errors::STREAM_STORE_FAILED,
    errors::STREAM_WRONG_LAST_SEQUENCE,
];

const NO_RESPONDERS: Reason = Reason::new(Outcome::RejectedRequest, "no_responders");

/// The failure for a message whose ID the stream has already stored. Publisher retries cause it.
#[cold]
pub fn duplicate() -> Failure {
    let reason = Reason::new(Outcome::Dropped, "duplicate_id").expected_if(true);
    Failure::new(
        reason,
        "the stream already has a message with the same Nats-Msg-Id",
    )
}

/// The failure for a message that a stream with interest retention acks but does not keep.
#[cold]
pub fn no_interest() -> Failure {
    let reason = Reason::new(Outcome::Dropped, "no_interest").expected_if(true);
    Failure::new(
        reason,
        "the stream has interest retention, and no consumer matches the subject",
    )
}

/// If applications expect this failure, returns the kind of stream operation that it belongs to.
pub fn attempt_of(reason: Reason) -> Option<Attempt> {
    if !reason.is_expected {
        return None;
    }
    if reason.outcome == Outcome::RejectedPublish {
        return Some(Attempt::Publish);
    }
    let is_consumer_error = reason.name.starts_with("CONSUMER_");
    is_consumer_error.then_some(Attempt::ConsumerRequest)
}

/// Whether the request will keep failing until a user creates or changes the stream.
pub fn is_existence_error(reason: Reason) -> bool {
    matches_any(
        reason,
        &[errors::STREAM_NOT_FOUND, errors::STREAM_NAME_IN_USE],
    )
}

/// Whether this is a failure that clients see while a stream is offline or leaderless.
pub fn is_unavailability(reason: Reason) -> bool {
    let errors = [
        errors::CLUSTER_NOT_AVAILABLE,
        errors::STREAM_IS_OFFLINE,
        errors::CONSUMER_IS_OFFLINE,
    ];
    reason == NO_RESPONDERS || reason.name == "unavailable" || matches_any(reason, &errors)
}

/// Whether `reason` names one of `errors`. Case is ignored, because a status may use an error's
/// name in lower case.
fn matches_any(reason: Reason, errors: &[ApiError]) -> bool {
    errors
        .iter()
        .any(|error| reason.name.eq_ignore_ascii_case(error.name()))
}

/// The failure for an operation that ended with an API error.
pub fn from_error(outcome: Outcome, error: &ApiError) -> Failure {
    let reason = Reason::new(outcome, error.name()).expected_if(error.is_one_of(EXPECTED));
    Failure::new(reason, text_without_content(error))
}

/// The error's description, cut off where it may start to quote content. Alerts reach people who
/// may not read the account's messages or requests.
fn text_without_content(error: &ApiError) -> Cow<'static, str> {
    if error.is_one_of(WITHOUT_CONTENT) {
        return error.description.clone();
    }

    let template = error.template().unwrap_or_default();
    let fixed_part = template.split('{').next().unwrap_or_default();
    match fixed_part.trim_end_matches([':', ' ']) {
        "" => error.name().replace('_', " ").to_lowercase().into(),
        text => text.into(),
    }
}

/// The failure for a rejected publish. If a stream limit is the cause, the text names it.
pub fn from_publish_error(error: &ApiError, config: &StreamConfig) -> Failure {
    let mut failure = from_error(Outcome::RejectedPublish, error);
    let (key, limit) = match &*error.description {
        "maximum bytes exceeded" => ("max_bytes", config.max_bytes),
        "maximum messages exceeded" => ("max_msgs", config.max_msgs),
        "maximum messages per subject exceeded" => {
            ("max_msgs_per_subject", config.max_msgs_per_subject)
        }
        _ if *error == errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM => {
            ("max_msg_size", config.max_msg_size.into())
        }
        _ => return failure,
    };

    if limit > 0 {
        failure.reason.name = key;
        failure.text = format!("{} (its {key} is {limit})", failure.text).into();
    }
    failure
}

/// Returns the failure that a response reports, if it is an API error or an error status.
#[inline]
pub fn from_response(reply: &[u8], headers: &[u8], payload: &[u8]) -> Option<Failure> {
    let mut failure = match payload {
        [] if reply.is_empty() => return None,
        [] => from_status(headers)?,
        _ => from_api_response(payload.strip_prefix(API_RESPONSE_PREFIX)?)?,
    };

    // A reply subject under `$JSC.` belongs to a mirror or source, which reports its own errors.
    failure.reason = failure.reason.expected_if(reply.starts_with(b"$JSC."));
    Some(failure.with_message(b"", reply))
}

/// Parses the error of an API response. `response` is the text after `API_RESPONSE_PREFIX`: the
/// rest of the `type` value, and then the `error` field if there is one.
fn from_api_response(response: &[u8]) -> Option<Failure> {
    let (response_type, rest) = response.split_at(memchr::memchr(b'"', response)?);
    let rest = rest.strip_prefix(br#"","error":"#)?;
    let error = ApiError::deserialize(&mut serde_json::Deserializer::from_slice(rest)).ok()?;
    let lookup_suffixes = ["_info_response", "_delete_response", "_update_response"];
    let is_lookup = lookup_suffixes
        .iter()
        .any(|suffix| response_type.ends_with(suffix.as_bytes()));
    let mut failure = from_error(Outcome::RejectedRequest, &error);
    failure.reason = (failure.reason).expected_if(is_lookup && error.is_one_of(NOT_FOUND_ERRORS));
    Some(failure)
}

fn from_status(headers: &[u8]) -> Option<Failure> {
    let status = headers.strip_prefix(b"NATS/1.0 ")?;
    let line = &status[..memchr::memchr(b'\r', status)?];
    let reason = |name| Reason::new(Outcome::RejectedRequest, name);
    let reason = match line {
        b"503" => return Some(no_responders()),
        [b'4', b'0', b'4', ..] => {
            let reason = reason("no_message_found").expected_if(true);
            return Some(Failure::new(reason, "no message found"));
        }
        // A leader change cancels pull requests, and the client simply pulls again.
        b"409 Leadership Change" => reason("leadership_change").expected_if(true),
        [b'4', b'2', b'9', ..] => reason("too_many_requests"),
        [b'4', ..] => reason("bad_request"),
        [b'5', ..] => reason("unavailable"),
        _ => return None,
    };
    let text = String::from_utf8_lossy(line).into_owned();
    Some(Failure::new(reason, text))
}

/// The failure for a request, or a publish that expects an ack, that reached no subscriber.
pub fn no_responders() -> Failure {
    let text = "no responders (no reachable stream or subscriber matches the subject)";
    Failure::new(NO_RESPONDERS, text)
}

/// Attributes a failure to the stream and consumer named in an API request.
pub fn attribute_to_call(mut failure: Failure, call: &Call<'_>) -> Failure {
    if failure.reason == NO_RESPONDERS && !call.consumer.is_empty() {
        let text = "no responders (the consumer was deleted, possibly by its inactive_threshold, \
                    or its stream has no leader)";
        failure.text = text.into();
    }
    failure.with_stream(call.stream, call.consumer)
}

/// Buffers the failures of a stream or account until the shard collects them.
#[derive(Debug, Default)]
pub struct Failures(Vec<Failure>);

impl Failures {
    #[cold]
    pub fn add(&mut self, failure: Failure) {
        match self.0.last_mut() {
            Some(last) if (last.reason, &last.scope) == (failure.reason, &failure.scope) => {
                last.count += failure.count;
            }
            _ => self.0.push(failure),
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[cold]
    pub fn take(&mut self) -> Vec<Failure> {
        std::mem::take(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::{Success, serialize_response};
    use std::collections::BTreeSet;

    fn rejected(subject: &str, error: &ApiError) -> Failure {
        let call = Call::parse(subject.as_bytes()).expect("a request");
        let rejection = serialize_response(call.response_type, Err::<Success, _>(error.clone()));
        from_response(b"inbox", b"", &rejection).expect("it is counted")
    }

    #[test]
    fn each_error_of_the_table_is_counted_under_its_own_name() {
        let mut names = BTreeSet::new();
        let mut expected = Vec::new();
        for error in errors::ALL {
            let published = from_publish_error(error, &StreamConfig::default());
            for request in ["STREAM.LIST", "STREAM.PURGE.S", "CONSUMER.CREATE.S.C"] {
                let failure = rejected(&format!("$JS.API.{request}"), error);
                assert_eq!(failure.text, published.text);
                assert_eq!(failure.example.inbox, "inbox");
                assert_eq!(failure.reason.name, published.reason.name);
                assert_eq!(failure.reason.is_expected, published.reason.is_expected);
            }
            assert!(names.insert(published.reason.name), "{error:?}");
            expected.extend(published.reason.is_expected.then(|| error.clone()));
        }
        assert_eq!(expected, EXPECTED);
    }

    #[test]
    fn a_failure_does_not_quote_a_request_or_a_message() {
        let text = |error: ApiError| from_error(Outcome::RejectedRequest, &error.with("x")).text;

        assert_eq!(text(errors::INVALID_JSON), "invalid JSON");
        assert_eq!(text(errors::STREAM_WRONG_LAST_MSG_ID), "wrong last msg ID");
        assert_eq!(text(errors::STREAM_INVALID_CONFIG), "stream invalid config");
        assert_eq!(text(errors::STREAM_OFFLINE), "stream is offline: x");
    }

    #[test]
    fn a_missing_stream_is_expected_only_by_a_client_that_looks_for_it() {
        let is_expected = |subject| {
            rejected(subject, &errors::STREAM_NOT_FOUND)
                .reason
                .is_expected
        };
        assert!(is_expected("$JS.API.STREAM.INFO.S") && is_expected("$JS.API.STREAM.DELETE.S"));
        assert!(!is_expected("$JS.API.CONSUMER.CREATE.S.C"));
    }

    #[test]
    fn statuses_count_by_their_code() {
        for (status, counted) in [
            ("100 Idle Heartbeat", None),
            ("204 EOB", None),
            ("404 Message Not Found", Some(("no_message_found", true))),
            ("408 Bad Request", Some(("bad_request", false))),
            ("429 Too Many Requests", Some(("too_many_requests", false))),
            ("503", Some(("no_responders", false))),
            ("599 Not Known Yet", Some(("unavailable", false))),
        ] {
            let headers = format!("NATS/1.0 {status}\r\n\r\n");
            let reason = from_response(b"inbox", headers.as_bytes(), b"").map(|it| it.reason);
            assert_eq!(reason.map(|it| (it.name, it.is_expected)), counted);
        }
    }

    #[test]
    fn an_error_inside_a_successful_answer_is_no_failure() {
        let response = br#"{"type":"io.nats.jetstream.api.v1.stream_info_response","mirror":{"error":{"code":404,"err_code":10059,"description":"x"}}}"#;
        assert_eq!(from_response(b"inbox", b"", response), None);
    }
}
