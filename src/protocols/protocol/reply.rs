//! Server output other than messages and `INFO`. The texts match nats-server's exactly, because
//! clients compare them.

pub const PING: &[u8] = b"PING\r\n";
pub const PONG: &[u8] = b"PONG\r\n";
pub const OK: &[u8] = b"+OK\r\n";

/// An `-ERR` to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErrorReply<'a> {
    AuthorizationViolation,
    AuthenticationTimeout,
    UserExpired,
    AccountExpired,
    UserRevoked,
    ControlLineExceeded,
    ConnectionsExceeded,
    ConnectionThrottled,
    AccountConnectionsExceeded,
    SubscriptionsExceeded,
    /// The pattern has too many queue groups. nats-server has neither this limit nor the following
    /// three.
    QueueGroupsExceeded,
    /// The client has too many identical subscriptions.
    DuplicatesExceeded,
    /// The pattern would make subject lookups too slow.
    WildcardsExceeded,
    /// The client's long patterns have too many tokens.
    WildcardTokensExceeded,
    /// The subscriptions of all clients have used up their share of `memory_limit`.
    SubscriptionMemoryExceeded,
    PayloadViolation,
    UnknownOperation,
    InvalidClientProtocol,
    NoRespondersRequiresHeaders,
    StaleConnection,
    InvalidPublishSubject,
    InvalidSubject,
    SubscriptionTooDeep(&'a [u8]),
    SubscriptionRejected {
        subject: &'a [u8],
        queue: &'a [u8],
    },
    /// A reload revoked the permission for an existing subscription.
    SubscriptionRevoked {
        subject: &'a [u8],
        queue: &'a [u8],
        sid: &'a [u8],
    },
    PublishRejected(&'a [u8]),
    ReplyReserved(&'a [u8]),
}

impl ErrorReply<'_> {
    /// The text between the quotes of `-ERR '…'`.
    pub fn text(&self) -> String {
        use ErrorReply as E;
        match self {
            E::AuthorizationViolation => "Authorization Violation".into(),
            E::AuthenticationTimeout => "Authentication Timeout".into(),
            E::UserExpired => "User Authentication Expired".into(),
            E::AccountExpired => "Account Authentication Expired".into(),
            E::UserRevoked => "User Authentication Revoked".into(),
            E::ControlLineExceeded => "maximum control line exceeded".into(),
            E::ConnectionsExceeded => "maximum connections exceeded".into(),
            E::ConnectionThrottled => {
                "Connection throttling is active. Please try again later.".into()
            }
            E::AccountConnectionsExceeded => "maximum account active connections exceeded".into(),
            E::SubscriptionsExceeded => "maximum subscriptions exceeded".into(),
            E::QueueGroupsExceeded => "maximum queue groups exceeded".into(),
            E::DuplicatesExceeded => "maximum equal subscriptions exceeded".into(),
            E::WildcardsExceeded => "maximum overlapping wildcards exceeded".into(),
            E::WildcardTokensExceeded => "maximum wildcard tokens exceeded".into(),
            // nats.go recognises this prefix, and stays connected.
            E::SubscriptionMemoryExceeded => "maximum subscriptions exceeded: memory_limit".into(),
            E::PayloadViolation => "Maximum Payload Violation".into(),
            E::UnknownOperation => "Unknown Protocol Operation".into(),
            E::InvalidClientProtocol => "invalid client protocol".into(),
            E::NoRespondersRequiresHeaders => "no responders requires headers support".into(),
            E::StaleConnection => "Stale Connection".into(),
            E::InvalidPublishSubject => "Invalid Publish Subject".into(),
            E::InvalidSubject => "Invalid Subject".into(),
            E::SubscriptionTooDeep(subject) => format!(
                "Permissions Violation for Subscription to {}, too many tokens",
                quoted(subject)
            ),
            E::SubscriptionRejected {
                subject,
                queue: b"",
            } => format!(
                "Permissions Violation for Subscription to {}",
                quoted(subject)
            ),
            E::SubscriptionRejected { subject, queue } => format!(
                "Permissions Violation for Subscription to {} using queue {}",
                quoted(subject),
                quoted(queue)
            ),
            E::SubscriptionRevoked {
                subject,
                queue,
                sid,
            } => {
                let rejected = E::SubscriptionRejected { subject, queue };
                format!("{} (sid {})", rejected.text(), quoted(sid))
            }
            E::PublishRejected(subject) => {
                format!("Permissions Violation for Publish to {}", quoted(subject))
            }
            E::ReplyReserved(reply) => {
                format!(
                    "Permissions Violation for Publish with Reply of {}",
                    quoted(reply)
                )
            }
        }
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"-ERR '");
        out.extend_from_slice(self.text().as_bytes());
        out.extend_from_slice(b"'\r\n");
    }
}

/// Quotes a text as Go's `%q` does. Outside ASCII, Go's set of printable characters may differ
/// slightly.
pub fn quoted(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() + 2);
    text.push('"');

    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' | '\\' => text.extend(['\\', character]),
                '\t' => text.push_str("\\t"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\u{7}' => text.push_str("\\a"),
                '\u{8}' => text.push_str("\\b"),
                '\u{b}' => text.push_str("\\v"),
                '\u{c}' => text.push_str("\\f"),
                control if control.is_ascii_control() => {
                    text.push_str(&format!("\\x{:02x}", u32::from(control)));
                }
                other if other.is_ascii() || is_printable(other) => text.push(other),
                other => match u32::from(other) {
                    short @ ..=0xffff => text.push_str(&format!("\\u{short:04x}")),
                    long => text.push_str(&format!("\\U{long:08x}")),
                },
            }
        }

        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }

    text.push('"');
    text
}

/// Whether Rust's `escape_debug` leaves the character as it is. It escapes invisible characters,
/// and those that change the direction of the text.
fn is_printable(character: char) -> bool {
    // `escape_debug` escapes a combining mark at the start of a text only, so put a letter in
    // front.
    let pair: String = ['a', character].iter().collect();
    let mut escaped = pair.escape_debug().skip(1);
    escaped.next() == Some(character)
}

/// The status headers that replace a direct get response that is too large for the other end of a
/// link.
pub const TOO_LARGE_FOR_LINK: &[u8] = b"NATS/1.0 413 Message Too Large For Leaf Node\r\n\r\n";

/// The headers of a no-responders response, in the format of nats-server 2.12 and later.
pub fn no_responders_headers(subject: &[u8]) -> Vec<u8> {
    [NO_RESPONDERS, subject, b"\r\n\r\n"].concat()
}

/// The subject in [`no_responders_headers`]. `None` for any other headers.
#[inline]
pub fn no_responders_subject(headers: &[u8]) -> Option<&[u8]> {
    headers
        .strip_prefix(NO_RESPONDERS)?
        .strip_suffix(b"\r\n\r\n")
}

const NO_RESPONDERS: &[u8] = b"NATS/1.0 503\r\nNats-Subject: ";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_quoted_and_ends_the_line() {
        let mut out = Vec::new();
        ErrorReply::SubscriptionTooDeep(b"a.\"b\x01\xff").write(&mut out);
        let expected: &[u8] =
            br#"-ERR 'Permissions Violation for Subscription to "a.\"b\x01\xff", too many tokens'"#;
        assert_eq!(out, [expected, b"\r\n"].concat());
    }

    #[test]
    fn the_503_block_is_32_bytes_and_the_subject() {
        assert_eq!(no_responders_headers(b"a.b").len(), 32 + 3);
    }
}
