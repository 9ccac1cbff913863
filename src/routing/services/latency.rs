//! Service latency tracking. *Off the hot path.* `services` publishes the measurements in the
//! exporting account.
//!
//! The sampling, the headers that a measurement includes, and the JSON follow nats-server
//! (`accounts.go`).

use super::remote_latency::Responder;
use crate::account::ServiceExport;
use crate::tracing;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::limits::TRACE_HEADERS_BYTES_MAX;
use trunkline_base::rng::Rng;
use trunkline_configuration::model::{Sampling, ServiceLatency};
use trunkline_protocols::events::client_info::{ClientInfo, Describe, Detail};
use trunkline_protocols::events::rfc3339;
use trunkline_protocols::protocol::headers;

/// A request that is being measured.
#[derive(Debug)]
pub(super) struct Measurement {
    /// The subject for the measurement, in the exporting account.
    pub(super) subject: String,
    requestor: ClientInfo,
    headers: Headers,
    started_at: MonoTime,
    /// The responder, if it is not a client of this shard. Another shard sends the responder's
    /// identity before the response. Another server may send it before or after the response.
    pub(super) responder: Option<Responder>,
}

/// How a request ended.
#[derive(Debug)]
pub(super) enum Outcome {
    /// Includes the time at which the response arrived.
    Responded(Box<Responder>, MonoTime),
    Failed(Failure),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The request had no reply subject.
    BadRequest,
    /// The requester unsubscribed from the reply subject.
    InterestLost,
    /// The service has no subscriber.
    Unavailable,
    /// No response arrived in time.
    Timeout,
}

type Headers = BTreeMap<String, Vec<String>>;

/// Field names and order are nats-server's.
#[derive(Serialize)]
struct Metric<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    id: &'a str,
    timestamp: String,
    status: u16,
    #[serde(skip_serializing_if = "str::is_empty")]
    description: &'static str,
    requestor: &'a ClientInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    responder: Option<&'a ClientInfo>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    header: &'a Headers,
    start: String,
    service: u64,
    system: u64,
    total: u64,
}

const KIND: &str = "io.nats.server.metric.v1.service_latency";
const B3_HEADERS: [&str; 4] = [
    "X-B3-Sampled",
    "X-B3-Traceid",
    "X-B3-Parentspanid",
    "X-B3-Spanid",
];

/// Starts a measurement if the request is sampled.
pub(super) fn start(
    export: &ServiceExport,
    describe: Describe<'_>,
    detail: Detail,
    block: &[u8],
    rng: &mut Rng,
    now: MonoTime,
) -> Option<Measurement> {
    let latency = export.latency.as_ref()?;
    let headers = sample(latency, block, rng)?;
    Some(Measurement {
        subject: latency.subject.clone(),
        requestor: describe(detail),
        headers,
        started_at: now,
        responder: None,
    })
}

impl Measurement {
    /// Approximate memory usage.
    pub(super) fn memory_bytes(&self) -> usize {
        let json = serde_json::to_vec(&(&self.subject, &self.requestor, &self.headers));
        let string_count: usize = self.headers.values().map(|values| 2 + values.len()).sum();
        size_of::<Measurement>()
            + string_count * size_of::<String>()
            + json.map_or(0, |json| json.len())
    }

    /// Encodes the measurement as JSON.
    pub(super) fn metric(
        &self,
        id: &str,
        outcome: &Outcome,
        now: MonoTime,
        wall: WallClock,
    ) -> Vec<u8> {
        let requester_rtt = self.requestor.round_trip_nanos;
        let start = wall.at(self.started_at) - Duration::from_nanos(requester_rtt);
        let (status, description) = outcome.status();

        let mut metric = Metric {
            kind: KIND,
            id,
            timestamp: rfc3339(wall.at(now)),
            status,
            description,
            requestor: &self.requestor,
            responder: None,
            header: &self.headers,
            start: rfc3339(start),
            service: 0,
            system: 0,
            total: 0,
        };

        if let Outcome::Responded(response, at) = outcome {
            let responder = &response.responder;
            let elapsed = nanos(at.since(self.started_at));
            let server_side = elapsed.saturating_sub(responder.round_trip_nanos);
            metric.responder = Some(responder);
            metric.service = response.service.unwrap_or(server_side);
            metric.system = server_side.saturating_sub(metric.service);
            metric.total = elapsed + requester_rtt;
        }

        serde_json::to_vec(&metric).expect("plain data turns into JSON")
    }
}

impl Outcome {
    fn status(&self) -> (u16, &'static str) {
        match self {
            Outcome::Responded(..) => (200, ""),
            Outcome::Failed(Failure::BadRequest) => (400, "Bad Request"),
            Outcome::Failed(Failure::InterestLost) => (408, "Request Timeout"),
            Outcome::Failed(Failure::Unavailable) => (503, "Service Unavailable"),
            Outcome::Failed(Failure::Timeout) => (504, "Service Timeout"),
        }
    }
}

/// Decides whether to sample a request. Returns the headers to include in its measurement, or
/// `None` if it is not sampled.
fn sample(latency: &ServiceLatency, block: &[u8], rng: &mut Rng) -> Option<Headers> {
    // Match nats-server, which draws from 0 to 99 and compares with "less or equal".
    if let Sampling::Percent(percent) = latency.sampling
        && (percent >= 100 || rng.below(100) <= u32::from(percent))
    {
        return Some(Headers::new());
    }

    if block.len() > TRACE_HEADERS_BYTES_MAX {
        return None;
    }

    let mut all_headers = Headers::new();
    for (name, value) in headers::iter(block) {
        let value = String::from_utf8_lossy(value).into_owned();
        all_headers.entry(canonical(name)).or_default().push(value);
    }
    trace_headers(&all_headers)
}

/// The headers of a trace context, if it requests sampling. Each tracing system has its own
/// headers.
fn trace_headers(all_headers: &Headers) -> Option<Headers> {
    let first = |name: &str| all_headers.get(name).and_then(|values| values.first());
    let select = |predicate: &dyn Fn(&str) -> bool| {
        let mut selected = all_headers.clone();
        selected.retain(|name, _| predicate(name));
        selected
    };

    // Jaeger: `trace:span:parent:flags`.
    if let Some(id) = first("Uber-Trace-Id") {
        let flags: Vec<&str> = id.split(':').collect();
        let [_, _, _, flags] = flags[..] else {
            return None;
        };
        let is_short = (1..=2).contains(&flags.len());
        let is_sampled =
            is_short && u8::from_str_radix(flags, 16).is_ok_and(|flags| flags & 1 == 1);
        return is_sampled
            .then(|| select(&|name| name == "Uber-Trace-Id" || name.starts_with("Uberctx-")));
    }

    // Zipkin, with one header per field. A trace ID without a decision counts as sampled.
    let decision = first("X-B3-Sampled").map(String::as_str);
    if decision == Some("0") {
        return None;
    }
    if decision == Some("1") || all_headers.contains_key("X-B3-Traceid") {
        return Some(select(&|name| B3_HEADERS.contains(&name)));
    }

    // Zipkin, with a single header: `trace-span-sampled-parent`, or only the sampling flag.
    if let Some(id) = first("B3") {
        let parts: Vec<&str> = id.split('-').collect();
        let is_denied = matches!(parts[..], [_, _, "0", ..] | ["0"]);
        return (!is_denied).then(|| select(&|name| name == "B3"));
    }

    // W3C.
    let is_sampled = tracing::request::is_sampled(first("Traceparent")?.as_bytes());
    is_sampled.then(|| select(&|name| name == "Traceparent" || name == "Tracestate"))
}

/// Canonicalizes a header name as Go does, with each word capitalized.
fn canonical(name: &[u8]) -> String {
    let mut canonical = String::with_capacity(name.len());
    for character in String::from_utf8_lossy(name).chars() {
        if canonical.is_empty() || canonical.ends_with('-') {
            canonical.push(character.to_ascii_uppercase());
        } else {
            canonical.push(character.to_ascii_lowercase());
        }
    }
    canonical
}

pub(super) fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers_kept(block: &str) -> Option<Vec<String>> {
        let latency = ServiceLatency {
            sampling: Sampling::Headers,
            subject: "m".to_owned(),
        };
        let block = format!("NATS/1.0\r\n{block}\r\n\r\n");
        let selected = sample(&latency, block.as_bytes(), &mut Rng::from_seed(1))?;
        Some(selected.into_keys().collect())
    }

    #[test]
    fn a_trace_context_decides_when_headers_do() {
        for (block, selected) in [
            ("", None),
            ("X: 1", None),
            (
                "uber-trace-id: a:b:c:1\r\nUberctx-x: y\r\nB: 1",
                Some(vec!["Uber-Trace-Id", "Uberctx-X"]),
            ),
            ("uber-trace-id: a:b:c:0", None),
            ("uber-trace-id: a:b:c:03", Some(vec!["Uber-Trace-Id"])),
            ("uber-trace-id: a:b:c", None),
            (
                "X-B3-Sampled: 1\r\nX-B3-TraceId: 9",
                Some(vec!["X-B3-Sampled", "X-B3-Traceid"]),
            ),
            ("X-B3-Sampled: 0\r\nX-B3-TraceId: 9", None),
            ("X-B3-TraceId: 9", Some(vec!["X-B3-Traceid"])),
            (
                "b3: 80f198ee56343ba864fe8b2a57d3eff7-e457b5a2e4d86bd1-1",
                Some(vec!["B3"]),
            ),
            ("b3: a-b-0", None),
            ("b3: 0", None),
            (
                "traceparent: 00-a-b-01\r\ntracestate: s",
                Some(vec!["Traceparent", "Tracestate"]),
            ),
            ("traceparent: 00-a-b-00", None),
            ("traceparent: 00-a-b", None),
        ] {
            let selected = selected.map(|names| names.into_iter().map(str::to_owned).collect());
            assert_eq!(headers_kept(block), selected, "{block}");
        }
    }

    #[test]
    fn a_share_of_requests_is_measured() {
        let mut rng = Rng::from_seed(5);
        let mut count = |percent| {
            let latency = ServiceLatency {
                sampling: Sampling::Percent(percent),
                subject: "m".to_owned(),
            };
            (0..10_000)
                .filter(|_| sample(&latency, b"", &mut rng).is_some())
                .count()
        };
        assert_eq!(count(100), 10_000);
        let tenth = count(10);
        assert!((900..1_300).contains(&tenth), "{tenth}");
    }
}
