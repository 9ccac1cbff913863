//! Maps JetStream errors to HTTP statuses.

use super::message::has_status;
use super::response::Failure;
use hyper::StatusCode;
use serde_json::Value;
use trunkline_net::conversation::ReceivedMessage;

/// JetStream API error codes.
const TOO_LARGE: u64 = 10054;
const WRONG_ID: u64 = 10070;
const WRONG_SEQUENCE: u64 = 10071;
const HEADERS_TOO_LARGE: u64 = 10097;
const WRONG_SEQUENCE_IN_BATCH: u64 = 10164;

/// Maximum size of a reply that is parsed as an error. Errors are much shorter, unless they quote a
/// long message ID.
const REJECTION_BYTES_MAX: usize = 512 << 10;

/// The HTTP status for the `error` object of a JetStream response.
pub(super) fn error_status(error: &Value) -> StatusCode {
    match error["err_code"].as_u64() {
        Some(WRONG_ID | WRONG_SEQUENCE | WRONG_SEQUENCE_IN_BATCH) => {
            StatusCode::PRECONDITION_FAILED
        }
        Some(TOO_LARGE | HEADERS_TOO_LARGE) => StatusCode::PAYLOAD_TOO_LARGE,
        _ => match error["code"].as_u64() {
            Some(403) => StatusCode::FORBIDDEN,
            Some(400) => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        },
    }
}

/// The HTTP status for a publish ack that rejects the message. `None` for any other reply.
pub(super) fn ack_status(reply: &[u8]) -> Option<StatusCode> {
    if !reply.starts_with(b"{\"error\":{") || reply.len() > REJECTION_BYTES_MAX {
        return None;
    }
    let ack: Value = serde_json::from_slice(reply).ok()?;
    let is_stream_ack = ack["stream"].is_string() && ack["error"]["err_code"].is_u64();
    is_stream_ack.then(|| error_status(&ack["error"]))
}

/// Fails if the reply is a 403 status, which the server sends when a user's grants do not allow a
/// direct get.
pub(super) fn check_status(reply: &ReceivedMessage) -> Result<(), Failure> {
    if has_status(reply, "403") {
        Err(Failure::new(StatusCode::FORBIDDEN, status_description(reply)).already_counted())
    } else {
        Ok(())
    }
}

/// The description that follows the code in a status line.
pub(super) fn status_description(status: &ReceivedMessage) -> String {
    let text = String::from_utf8_lossy(&status.headers);
    let line = text.lines().next().unwrap_or_default();
    line.splitn(3, ' ').nth(2).unwrap_or_default().to_owned()
}
