//! Describes invalid client input for the log. *Control path.*
//!
//! The texts match nats-server's, including the state numbers of its parser (`parser.go`).
//!
//! Invariants
//! - Logged bytes are quoted, escaped, and limited in length.
//! - Nothing is logged after the name of a secret, such as `"pass":` or `AUTH`.

use super::parser::{self, ParseError, Verb};
use super::reply::quoted;

/// Maximum number of logged bytes of an unknown operation.
const SNIPPET_BYTES_MAX: usize = 32;
/// Maximum number of logged bytes of arguments.
const ARGUMENT_BYTES_MAX: usize = 256;
/// How many bytes before the quoted range are searched for the name of a secret.
const SECRET_LOOKBEHIND_BYTES: usize = 256;
/// The names of secrets, in lower case.
const SECRETS: [&[u8]; 9] = [
    b"pass", b"token", b"jwt", b"sig", b"nkey", b"seed", b"secret", b"auth", b"mqtt",
];

/// Describes the error in the operation at the start of `bytes`. `read_offset` is the operation's
/// offset in the data of the current read.
pub fn describe(error: ParseError, bytes: &[u8], read_offset: usize) -> String {
    match error {
        ParseError::UnknownOperation => {
            let (state, at) = parser::first_mismatch(bytes);
            parser_error(state, at, bytes, read_offset)
        }
        ParseError::MissingLineEnd { at, has_cr } => {
            parser_error(MSG_END_R + u8::from(has_cr), at, bytes, read_offset)
        }
        ParseError::ControlLineTooLong => {
            let excerpt = snippet(bytes, 0, SNIPPET_BYTES_MAX);
            format!("maximum control line exceeded: proto='{excerpt}...'")
        }
        ParseError::BadArguments(message) => {
            let (_, args) = parser::control_line(bytes).unwrap_or((Verb::Pub, b""));
            format!("{message}: {}", arguments(args))
        }
        ParseError::PayloadTooLarge { size, max } => {
            format!("maximum payload exceeded: {size} vs {max}")
        }
        ParseError::HeadersNotSupported => "message headers not supported".to_owned(),
    }
}

/// The control line of a rejected operation, for the trace log. `None` if it has no valid verb, or
/// is too long.
pub fn trace_line(error: ParseError, bytes: &[u8]) -> Option<String> {
    if matches!(
        error,
        ParseError::UnknownOperation | ParseError::ControlLineTooLong
    ) {
        return None;
    }
    let (verb, args) = parser::control_line(bytes)?;
    let args = String::from_utf8_lossy(args);
    Some(format!("{} {args}", verb.name()))
}

/// Quotes arguments for the log.
pub fn arguments(args: &[u8]) -> String {
    match args.get(..ARGUMENT_BYTES_MAX) {
        Some(truncated) if truncated.len() < args.len() => quoted(truncated) + "...",
        _ => quoted(args),
    }
}

/// The state of nats-server's parser that expects the carriage return after a payload. The next
/// state expects the line feed.
const MSG_END_R: u8 = 41;

fn parser_error(state: u8, at: usize, bytes: &[u8], read_offset: usize) -> String {
    let excerpt = snippet(bytes, at, SNIPPET_BYTES_MAX);
    let at = read_offset + at;
    format!("Client parser ERROR, state={state}, i={at}: proto='{excerpt}...'")
}

/// Quotes at most `max` bytes from `start` on. If the input ends earlier, its last byte is omitted,
/// as in nats-server. The quote ends after the name of a secret.
pub fn snippet(bytes: &[u8], start: usize, max: usize) -> String {
    let mut end = start.saturating_add(max);
    if end > bytes.len() {
        end = bytes.len().saturating_sub(1).max(start + 1);
    }
    end = end.min(bytes.len());
    let search_start = start.saturating_sub(SECRET_LOOKBEHIND_BYTES).min(end);
    if let Some(secret_end) = find_secret_end(&bytes[search_start..end]) {
        end = search_start + secret_end;
    }
    quoted(bytes.get(start..end).unwrap_or_default())
}

/// The offset at which the first secret's name ends.
fn find_secret_end(bytes: &[u8]) -> Option<usize> {
    let lower = bytes.to_ascii_lowercase();
    let ends = SECRETS.iter().filter_map(|name| {
        let at = lower.windows(name.len()).position(|part| part == *name)?;
        Some(at + name.len())
    });
    ends.min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::parser::{Limits, parse};

    const LIMITS: Limits = Limits {
        control_line: 600,
        payload: 1000,
        headers: true,
    };

    fn described(bytes: &[u8]) -> String {
        let error = parse(bytes, &LIMITS).expect_err("invalid bytes");
        describe(error, bytes, 0)
    }

    #[test]
    fn errors_show_the_state_of_nats_servers_parser() {
        for (text, state, at) in [
            ("X", 0, 0),
            ("+X", 1, 1),
            ("+OX", 2, 2),
            ("-X", 4, 1),
            ("-ERX", 6, 3),
            ("-ERRX", 7, 4),
            ("CX", 10, 1),
            ("CONNECX", 15, 6),
            ("HX", 18, 1),
            ("hpubX", 21, 4),
            ("PX", 29, 1),
            ("PUX", 30, 2),
            ("PUBX", 31, 3),
            ("PIX", 34, 2),
            ("pinX", 35, 3),
            ("POX", 37, 2),
            ("PONX", 38, 3),
            ("SX", 43, 1),
            ("SUBX", 45, 3),
            ("UX", 59, 1),
            ("UNSUBX", 63, 5),
            ("IX", 71, 1),
            ("INFX", 73, 3),
            ("PUB a 2\r\nhix", 41, 11),
            ("PUB a 2\r\nhi\rx", 42, 12),
        ] {
            let shown = if state == 42 { "x" } else { "X" };
            let shown = if state == 41 { "x" } else { shown };
            let wanted =
                format!("Client parser ERROR, state={state}, i={at}: proto='\"{shown}\"...'");
            assert_eq!(described(text.as_bytes()), wanted, "{text}");
        }
    }

    #[test]
    fn arguments_are_quoted_and_cut() {
        let cases = [
            (
                "SUB a\tb c \u{202e}d\r\n",
                "processSub Parse Error: \"a\\tb c \\u202ed\"",
            ),
            ("SUB \r\n", "processSub Parse Error: \"\\r\""),
            ("UNSUB a b c\n", "processUnsub Parse Error: \"a b c\""),
            ("PUB a\r\n", "processPub Parse Error: \"a\""),
            ("PUB a -1\r\n", "processPub Bad or Missing Size: \"a -1\""),
            ("HPUB a\r\n", "processHeaderPub Parse Error: \"a\""),
            (
                "HPUB a x 1\r\n",
                "processHeaderPub Bad or Missing Header Size: \"a x 1\"",
            ),
            (
                "HPUB a 1 x\r\n",
                "processHeaderPub Bad or Missing Total Size: \"a 1 x\"",
            ),
            (
                "HPUB a 2 1\r\n",
                "processHeaderPub Header Size larger then TotalSize: \"a 2 1\"",
            ),
        ];
        for (text, wanted) in cases {
            assert_eq!(described(text.as_bytes()), wanted, "{text:?}");
        }
        let long = format!("SUB {} b c d\r\n", "a".repeat(500));
        let wanted = format!("processSub Parse Error: \"{}\"...", "a".repeat(256));
        assert_eq!(described(long.as_bytes()), wanted);
        let long = [b"X".repeat(5_000), b"\r\n".to_vec()].concat();
        let wanted = format!("state=0, i=7: proto='\"{}\"...'", "X".repeat(32));
        let text = describe(ParseError::UnknownOperation, &long, 7);
        assert!(text.ends_with(&wanted), "{text}");
    }

    #[test]
    fn nothing_is_shown_after_the_name_of_a_secret() {
        for text in [
            "CONNCT {\"user\":\"a\",\"pass\":\"hunter2\"}\r\n",
            "AUTH hunter2\r\n",
            "*2\r\n$4\r\nauth\r\n$7\r\nhunter2\r\n",
            "PUB a 5\r\n{\"pass\":\"hunter2\"}\r\n",
            "PUB a 9\r\n{\"token\":\"hunter2\"}\r\n",
            "Authorization: hunter2\r\n",
            "\u{10}\u{20}\0\u{4}MQTT\u{4}hunter2\r\n",
        ] {
            let shown = described(text.as_bytes());
            assert!(
                !shown.contains("unter") && !shown.contains("ter2"),
                "{shown}"
            );
        }
        let long = format!("CONNECT {{\"pass\":\"{}\"}}", "hunter2".repeat(200));
        let shown = described(long.as_bytes());
        assert!(!shown.contains("unter"), "{shown}");
    }

    #[test]
    fn the_rejected_line_is_traced() {
        let traced_of = |text: &str| {
            let error = parse(text.as_bytes(), &LIMITS).expect_err("invalid bytes");
            trace_line(error, text.as_bytes())
        };
        assert_eq!(traced_of("pub a -1\r\n").as_deref(), Some("PUB a -1"));
        assert_eq!(
            traced_of("SUB  a b c d \n").as_deref(),
            Some("SUB a b c d ")
        );
        assert_eq!(traced_of("PUB a 1\r\nxyz").as_deref(), Some("PUB a 1"));
        assert_eq!(traced_of("PUB a 1001\r\n").as_deref(), Some("PUB a 1001"));
        assert_eq!(traced_of("NONSENSE\r\n"), None);
    }
}
