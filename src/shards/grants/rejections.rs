//! The response to a rejected message, in a form that clients report as an error. *Control path.*
//!
//! A denied API request or publish gets error 19001, a direct get gets status 403, a pull gets 400,
//! and an ack gets 503. A denied publish, pull or ack also gets an `-ERR`, so that a client that
//! expects no reply is notified.

use super::without_domain;
use serde_json::json;
use trunkline_jetstream::api::{Call, Kind};
use trunkline_jetstream::errors::ApiError;
use trunkline_jetstream::json;
use trunkline_jetstream::stream::{NO_RESPONDERS, error_response};
use trunkline_routing::account::Account;

#[derive(Debug, Default)]
pub struct Rejection {
    pub headers: Vec<u8>,
    pub body: Vec<u8>,
    /// Whether to also send an `-ERR`, because the response cannot carry the reason, or the client
    /// may not be waiting for a JetStream response.
    pub needs_error_line: bool,
}

impl Rejection {
    pub fn new(subject: &[u8], account: &Account, error: ApiError) -> Rejection {
        let subject_without_domain = without_domain(subject, account);
        let subject = subject_without_domain.as_deref().unwrap_or(subject);
        let code = error.code;
        let is_forbidden = error.code == 403;
        let text = error
            .description
            .replace(|c: char| !c.is_ascii() || c.is_control(), "?");

        let mut response = Rejection::default();
        match Call::parse(subject) {
            // Client libraries end a pull for this status only, and not all of them show its text.
            Some(call) if call.kind == Kind::ConsumerNext && is_forbidden => {
                response.headers =
                    format!("NATS/1.0 400 Bad Request - {text}\r\n\r\n").into_bytes();
                response.needs_error_line = true;
            }
            Some(call) if call.is_served_by_asset() && is_forbidden => {
                response.headers = format!("NATS/1.0 403 {text}\r\n\r\n").into_bytes();
            }
            Some(call) if call.is_served_by_asset() => response.headers = NO_RESPONDERS.to_vec(),
            Some(call) => response.body = error_response(&call, error),
            // Clients treat any other response to an ack as confirmation of the ack.
            None if subject.starts_with(b"$JS.ACK.") || subject.starts_with(b"$JS.FC.") => {
                response.headers = NO_RESPONDERS.to_vec();
                response.needs_error_line = is_forbidden;
            }
            None => {
                let lines =
                    format!("Nats-Service-Error: {text}\r\nNats-Service-Error-Code: {code}");
                response.headers = format!("NATS/1.0\r\n{lines}\r\n\r\n").into_bytes();
                // The HTTP gateway recognizes a stream's rejection by its `{"error":` prefix. So
                // write that field first, and splice the other fields in before the closing brace.
                let error = json::write(&json!({"error": error}));
                response.body = [&error[..error.len() - 1], br#","stream":"","seq":0}"#].concat();
                response.needs_error_line = is_forbidden;
            }
        }
        response
    }
}
