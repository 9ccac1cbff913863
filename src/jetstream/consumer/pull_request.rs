//! Parses the body of a pull request, and validates it against the consumer's configuration. *Once
//! per batch.*

use super::config::{ConsumerConfig, PriorityPolicy};
use super::status::Status;
use crate::json::{Nanos, UnknownFields, read};
use serde::Deserialize;

/// A pull request. The field names match the JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "")]
pub(super) struct PullRequest {
    /// The number of messages requested. A value below 1 is treated as 1.
    pub(super) batch: i64,
    /// How long the request may wait. Zero means forever.
    pub(super) expires: Nanos,
    pub(super) max_bytes: i64,
    /// End the request as soon as there are no more messages.
    pub(super) no_wait: bool,
    pub(super) idle_heartbeat: Nanos,
    pub(super) group: String,
    /// For the overflow policy: the request is only served once the consumer has this many
    /// undelivered messages, or `min_ack_pending` unacknowledged ones.
    pub(super) min_pending: i64,
    pub(super) min_ack_pending: i64,
    /// The pin ID, for consumers that serve one client at a time.
    pub(super) id: String,
    pub(super) priority: i64,
    /// Whether the body was a JSON object. Other requests do not take part in priority groups.
    #[serde(skip)]
    pub(super) is_object: bool,
}

impl PullRequest {
    /// Parses a JSON object, a number or an empty body. Any other text requests one message.
    pub(super) fn parse(body: &[u8]) -> Result<PullRequest, Status> {
        let body = body.trim_ascii();
        if body.starts_with(b"{") {
            let mut request: PullRequest = read(body, UnknownFields::Ignore)
                .map_err(|text| bad_request(to_unmarshal_error(&text)))?;
            let heartbeat = request.idle_heartbeat.0;
            if heartbeat > 0 && heartbeat.saturating_mul(2) > request.expires.0 {
                return Err(bad_request("heartbeat value too large"));
            }
            request.is_object = true;
            return Ok(request);
        }

        let text = std::str::from_utf8(body).unwrap_or_default();
        Ok(PullRequest {
            batch: text.parse().unwrap_or(1),
            ..PullRequest::default()
        })
    }

    /// Validates the request, checking in nats-server's order.
    pub(super) fn validate(&self, config: &ConsumerConfig) -> Result<(), Status> {
        let exceeds = |requested: i64, limit: i64| limit > 0 && requested > limit;
        if exceeds(self.batch, config.max_batch) {
            return Err(Status::BatchTooLarge(config.max_batch));
        }
        if exceeds(self.expires.0, config.max_expires.0) {
            return Err(Status::ExpiresTooLarge(config.max_expires));
        }
        if exceeds(self.max_bytes, config.max_bytes) {
            return Err(Status::MaxBytesTooLarge(config.max_bytes));
        }

        let policy = config.priority_policy;
        if (self.min_pending != 0 || self.min_ack_pending != 0)
            && policy != PriorityPolicy::Overflow
        {
            return Err(bad_request("Not a Overflow Priority consumer"));
        }
        if !self.id.is_empty() && policy != PriorityPolicy::PinnedClient {
            return Err(bad_request("Not a Pinned Client Priority consumer"));
        }
        if !(0..=9).contains(&self.priority) {
            return Err(bad_request("Priority must be between 0 and 9"));
        }
        if policy != PriorityPolicy::None && self.is_object {
            if self.group.is_empty() {
                return Err(bad_request("Priority Group missing"));
            }
            if !config.priority_groups.contains(&self.group) {
                return Err(bad_request("Invalid Priority Group"));
            }
        }
        Ok(())
    }
}

/// Rewords a JSON error to match nats-server. It parses pull requests and API requests with
/// different Go functions, which word the error for truncated input differently.
fn to_unmarshal_error(text: &str) -> &str {
    if text == "unexpected EOF" {
        "unexpected end of JSON input"
    } else {
        text
    }
}

fn bad_request(reason: &str) -> Status {
    Status::BadRequest(reason.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected statuses come from nats-server 2.15.1.
    #[test]
    fn bodies_are_read_as_nats_server_reads_them() {
        let config = ConsumerConfig {
            max_batch: 500,
            max_expires: Nanos::from_secs(60),
            max_bytes: 1000,
            ..ConsumerConfig::default()
        };
        for (body, outcome) in [
            ("", Ok(1)),
            (" 2 ", Ok(2)),
            ("0", Ok(0)),
            ("-3", Ok(-3)),
            ("abc", Ok(1)),
            ("[1]", Ok(1)),
            ("{}", Ok(0)),
            (r#"{"Batch":2,"foo":1}"#, Ok(2)),
            (
                r#"{"batch":500,"expires":60000000000,"max_bytes":1000}"#,
                Ok(500),
            ),
            (r#"{"batch":1,"group":"x"}"#, Ok(1)),
            ("{", Err("400 Bad Request - unexpected end of JSON input")),
            (
                r#"{"batch":501}"#,
                Err("409 Exceeded MaxRequestBatch of 500"),
            ),
            ("501", Err("409 Exceeded MaxRequestBatch of 500")),
            (
                r#"{"expires":60000000001}"#,
                Err("409 Exceeded MaxRequestExpires of 1m0s"),
            ),
            (
                r#"{"max_bytes":1001}"#,
                Err("409 Exceeded MaxRequestMaxBytes of 1000"),
            ),
            (
                r#"{"expires":10,"idle_heartbeat":6}"#,
                Err("400 Bad Request - heartbeat value too large"),
            ),
            (
                r#"{"idle_heartbeat":1}"#,
                Err("400 Bad Request - heartbeat value too large"),
            ),
            (
                r#"{"min_pending":3}"#,
                Err("400 Bad Request - Not a Overflow Priority consumer"),
            ),
            (
                r#"{"id":"x"}"#,
                Err("400 Bad Request - Not a Pinned Client Priority consumer"),
            ),
            (
                r#"{"priority":10}"#,
                Err("400 Bad Request - Priority must be between 0 and 9"),
            ),
        ] {
            let request = PullRequest::parse(body.as_bytes());
            let checked =
                request.and_then(|request| request.validate(&config).map(|()| request.batch));
            let expected = outcome.map_err(|text| format!("NATS/1.0 {text}\r\n\r\n"));
            assert_eq!(
                checked.map_err(|status| status.to_string()),
                expected,
                "{body}"
            );
        }
    }

    #[test]
    fn objects_name_a_group_if_there_are_groups() {
        let config = ConsumerConfig {
            priority_policy: PriorityPolicy::Prioritized,
            priority_groups: vec!["g".to_owned()],
            ..ConsumerConfig::default()
        };
        for (body, reason) in [
            ("1", None),
            (r#"{"group":"g","priority":9}"#, None),
            ("{}", Some("Priority Group missing")),
            (r#"{"group":"h"}"#, Some("Invalid Priority Group")),
        ] {
            let checked =
                PullRequest::parse(body.as_bytes()).and_then(|read| read.validate(&config));
            assert_eq!(checked.err(), reason.map(bad_request), "{body}");
        }
    }

    #[test]
    fn mistakes_are_told_in_gos_words() {
        let status = PullRequest::parse(br#"{"batch":"x"}"#).expect_err("no number");
        let text = "json: cannot unmarshal string into Go struct field .batch of type int";
        assert!(status.to_string().contains(text), "{status}");
    }
}
