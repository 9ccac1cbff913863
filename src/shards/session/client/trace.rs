//! The `-V` trace log of a client: incoming operations, and outgoing replies and deliveries, in
//! nats-server's format.
//!
//! Secrets are redacted even here. Where the cost matters, callers check first whether tracing is
//! enabled.

use crate::session::endpoint::Endpoint;
use crate::session::role::Context;
use crate::session::settings::Settings;
use serde::de::IgnoredAny;
use trunkline_configuration::model::looks_like_jwt;
use trunkline_protocols::protocol::dialect::client;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::op::Op;
use trunkline_protocols::protocol::reply::quoted;
use trunkline_routing::router::Delivery;

pub(super) fn operation(endpoint: &Endpoint, op: &Op<'_>, context: &mut Context<'_>) {
    if !context.log.trace {
        return;
    }

    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let args = match op {
        Op::Publish(message) => return publish(endpoint, op.verb(), message, context),
        Op::PublishNonCanonical(loose) => {
            let mut scratch = Vec::new();
            let message = loose.canonicalize_tail(&mut scratch);
            return publish(endpoint, op.verb(), &message, context);
        }
        Op::Connect(json) => redacted(json),
        Op::Subscribe {
            subject,
            queue: b"",
            sid,
        } => format!("{} {}", text(subject), text(sid)),
        Op::Subscribe {
            subject,
            queue,
            sid,
        } => {
            format!("{} {} {}", text(subject), text(queue), text(sid))
        }
        Op::Unsubscribe { sid, max: None } => text(sid),
        Op::Unsubscribe {
            sid,
            max: Some(max),
        } => format!("{} {max}", text(sid)),
        // nats-server traces neither `-ERR` nor `INFO`. Problems with them are logged as errors.
        Op::Err(_) | Op::Info(_) => return,
        Op::Ping | Op::Pong | Op::Ok => String::new(),
    };

    let separator = if args.is_empty() { "" } else { " " };
    context
        .log
        .trace(|| endpoint.log_line(&format!("<<- [{}{separator}{args}]", op.verb())));
}

#[cold]
pub(super) fn publish(
    endpoint: &Endpoint,
    verb: &str,
    message: &Message<'_>,
    context: &mut Context<'_>,
) {
    let verb = if message.header_len.is_some() {
        "HPUB"
    } else {
        verb
    };
    let line = String::from_utf8_lossy(message.line());
    let subject = String::from_utf8_lossy(message.subject);
    context
        .log
        .trace(|| endpoint.log_line(&format!("<<- [{verb} {subject} {}]", line.trim_end())));

    let body = &message.body()[..message.size()];
    trace_payload(endpoint, "<<-", body, message.headers().len(), context);
}

/// Traces a message that was written to the outbox.
#[cold]
pub(super) fn delivery(endpoint: &Endpoint, delivery: &Delivery, context: &mut Context<'_>) {
    let line = String::from_utf8_lossy(&delivery.line);
    context
        .log
        .trace(|| endpoint.log_line(&format!("->> [{}]", line.trim_end())));
    let header_len = client::read_line(&delivery.line).map_or(0, |line| line.header_len);
    trace_payload(endpoint, "->>", &delivery.body, header_len, context);
}

fn trace_payload(
    endpoint: &Endpoint,
    arrow: &str,
    body: &[u8],
    header_len: usize,
    context: &mut Context<'_>,
) {
    if let Some(formatted) = format_payload(body, header_len, context.settings) {
        context
            .log
            .trace(|| endpoint.log_line(&format!("{arrow} {formatted}")));
    }
}

/// Formats the headers and payload for a trace line, as far as the options allow.
fn format_payload(body: &[u8], header_len: usize, settings: &Settings) -> Option<String> {
    let visible = if settings.options.trace_headers {
        body.get(..header_len)?.strip_suffix(b"\r\n\r\n")?
    } else {
        body
    };
    if visible.is_empty() {
        return None;
    }

    let max = settings.options.max_traced_msg_len;
    if max > 0 && visible.len() > max {
        // nats-server puts the dots inside the quotes.
        let quoted = quoted(&visible[..max]);
        return Some(format!("MSG_PAYLOAD: [{}...\"]", quoted.strip_suffix('"')?));
    }
    Some(format!("MSG_PAYLOAD: [{}]", quoted(visible)))
}

/// Redacts a `CONNECT` for a trace line. Only the values of fields known to hold no secret are
/// shown, because clients have sent keys and passwords in custom fields. Anything but a JSON object
/// is hidden entirely, since its secrets could be anywhere.
fn redacted(json: &[u8]) -> String {
    let text = String::from_utf8_lossy(json);
    if serde_json::from_str::<IgnoredAny>(&text).is_err() {
        return "[not JSON]".to_owned();
    }
    if !text.trim_start().starts_with('{') {
        return "[not an object]".to_owned();
    }

    let mut out = String::with_capacity(text.len());
    let mut rest = &*text;
    while let Some(start) = rest.find('"') {
        let end = start + value_len(&rest[start..]);
        let name: String = serde_json::from_str(&rest[start..end]).unwrap_or_default();
        out.push_str(&rest[..end]);
        rest = &rest[end..];

        let spaces_before_colon = rest.len() - rest.trim_start().len();
        // Without a colon, this string is not a field name.
        if !rest[spaces_before_colon..].starts_with(':') {
            continue;
        }
        let value = &rest[spaces_before_colon + 1..];
        let spaces_after_colon = value.len() - value.trim_start().len();
        let start = spaces_before_colon + 1 + spaces_after_colon;
        let len = value_len(&rest[start..]);
        let value = &rest[start..start + len];

        out.push_str(&rest[..start]);
        // A map or a list may hold anything, whatever its name.
        let is_harmless_value =
            !value.starts_with(['{', '[']) && !looks_like_jwt(value.trim_matches('"').as_bytes());
        out.push_str(if is_harmless_value && is_safe_field(&name) {
            value
        } else {
            "\"[REDACTED]\""
        });
        rest = &rest[start + len..];
    }
    out + rest
}

/// The length of the JSON value that `text` begins with.
fn value_len(text: &str) -> usize {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    match values.next() {
        Some(Ok(_)) => values.byte_offset(),
        Some(Err(_)) | None => text.len(),
    }
}

/// Whether a field of `CONNECT` is known and holds no secret. Go ignores the case of field names.
fn is_safe_field(name: &str) -> bool {
    SAFE_FIELDS
        .iter()
        .any(|field| field.eq_ignore_ascii_case(name))
}

/// The fields that nats-server knows in a client's or server's `CONNECT`, excluding credentials.
const SAFE_FIELDS: &[&str] = &[
    "verbose",
    "pedantic",
    "tls_required",
    "echo",
    "headers",
    "no_responders",
    "protocol",
    "name",
    "lang",
    "version",
    "user",
    "account",
    "new_account",
    "id",
    "server",
    "cluster",
    "dynamic",
    "gateway",
    "lnoc",
    "lnocu",
    "hub",
    "jetstream",
    "domain",
    "remote_account",
    "compression",
    "build",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_is_traced_without_secrets() {
        for (json, shown) in [
            ("{}", "{}"),
            (
                r#"{"user":"a", "pass" : "s\"e,c", "name":"pass"}"#,
                r#"{"user":"a", "pass" : "[REDACTED]", "name":"pass"}"#,
            ),
            (
                r#"{"PASS":"x","p\u0061ss":"x","password":"x","auth_token":"x"}"#,
                r#"{"PASS":"[REDACTED]","p\u0061ss":"[REDACTED]","password":"[REDACTED]","auth_token":"[REDACTED]"}"#,
            ),
            (
                r#"{"sig":"x","nkey":null,"proxy_sig":["x",{"y":"x"}],"jwt":7,"signature":"y"}"#,
                r#"{"sig":"[REDACTED]","nkey":"[REDACTED]","proxy_sig":"[REDACTED]","jwt":"[REDACTED]","signature":"[REDACTED]"}"#,
            ),
            (
                r#"{"a":{"pass":"x"},"token":"x","secret":7, "tls":{"key":["x"]},"name":{"y":"x"}}"#,
                r#"{"a":"[REDACTED]","token":"[REDACTED]","secret":"[REDACTED]", "tls":"[REDACTED]","name":"[REDACTED]"}"#,
            ),
            (
                r#"{"Verbose":false,"echo" : true,"lang":"go","protocol":1}"#,
                r#"{"Verbose":false,"echo" : true,"lang":"go","protocol":1}"#,
            ),
            (r#"["x"]"#, "[not an object]"),
            (r#""x""#, "[not an object]"),
            (r#"{"pass":"x""#, "[not JSON]"),
            (r#"{"pass":"x"} "pass":"y""#, "[not JSON]"),
        ] {
            assert_eq!(redacted(json.as_bytes()), shown);
        }
    }
}
