//! Reports the HTTP thread's rejections to the monitor as failures. *Control path.*
//!
//! Invariant: an error becomes a response only through [`FailureCounter::reject`].

use super::response::{self, JSON, Response, set_header, with_bytes};
use hyper::StatusCode;
use std::net::IpAddr;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_runtime::doorbell::Doorbells;

/// Counts the failures that affect the client of one connection.
#[derive(Clone)]
pub(super) struct FailureCounter {
    pub(super) doorbells: Doorbells,
    pub(super) client_ip: IpAddr,
}

impl FailureCounter {
    pub(super) fn count(&self, mut failure: Failure) {
        failure.scope.client = self.client_ip.to_string();
        self.doorbells.count_failure(failure);
    }

    /// Counts a connection that the HTTP thread closes.
    pub(super) fn count_close(&self, name: &'static str, text: &'static str, is_expected: bool) {
        let reason = Reason::new(Outcome::Disconnected, name).expected_if(is_expected);
        self.count(Failure::new(reason, text));
    }

    /// Counts a request that fails with `status` and the message `detail`.
    pub(super) fn count_status(&self, status: StatusCode, detail: &str) {
        let (name, is_expected) = match status {
            // An nkey login always starts with a 401. Wrong credentials are counted by the session.
            StatusCode::UNAUTHORIZED => ("http_unauthorized", true),
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => ("http_not_found", true),
            StatusCode::PRECONDITION_FAILED => ("http_precondition", true),
            StatusCode::FORBIDDEN => ("http_forbidden", false),
            StatusCode::PAYLOAD_TOO_LARGE => ("http_too_large", false),
            StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT => ("http_timeout", false),
            _ if status.is_client_error() => ("http_bad_request", false),
            _ => ("http_unavailable", false),
        };

        let reason = Reason::new(Outcome::RejectedRequest, name).expected_if(is_expected);
        let mut failure = Failure::new(reason, format!("HTTP {status}"));
        // The message of any other status may quote the request.
        if status == StatusCode::FORBIDDEN {
            failure = failure.with_detail(detail);
        }
        self.count(failure);
    }

    /// Counts an error, and converts it to a response.
    pub(super) fn reject(&self, error: response::Failure) -> Response {
        if !error.is_counted {
            self.count_status(error.status, &error.text);
        }

        let mut response = with_bytes(error.status, JSON, error.json() + "\n");
        if let Some((name, value)) = error.header {
            set_header(&mut response, name, &value);
        }
        response
    }
}
