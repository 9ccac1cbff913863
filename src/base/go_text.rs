//! Go-style formatting, for output that people and tools compare with nats-server's.
//!
//! *Control path.* The functions do no I/O.

use std::io;

/// Formats an OS error as Go does, in lower case and without the number: `no such file or
/// directory`.
pub fn go_error(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text
        .split_once(" (os error")
        .map_or(text.as_str(), |(before, _)| before);
    let mut chars = text.chars();
    match chars.next() {
        Some(first) => first.to_lowercase().chain(chars).collect(),
        None => String::new(),
    }
}

/// Quotes and escapes `text`, as Go's `%q` does for plain text.
pub fn go_quote(text: &str) -> String {
    format!("{text:?}")
}

/// Escapes the characters in JSON that are special in HTML or JavaScript, as Go's encoder does.
pub fn escape_html(json: Vec<u8>) -> Vec<u8> {
    // Fast path for JSON with nothing to escape. In UTF-8, U+2028 and U+2029 begin with 0xe2.
    if memchr::memchr3(b'<', b'>', b'&', &json).is_none() && !json.contains(&0xe2) {
        return json;
    }

    let mut escaped = Vec::with_capacity(json.len() + json.len() / 8);
    let mut rest = &json[..];
    while let [first, after @ ..] = rest {
        let (escape, len): (&[u8], usize) = match rest {
            [b'<', ..] => (b"\\u003c", 1),
            [b'>', ..] => (b"\\u003e", 1),
            [b'&', ..] => (b"\\u0026", 1),
            [0xe2, 0x80, 0xa8, ..] => (b"\\u2028", 3),
            [0xe2, 0x80, 0xa9, ..] => (b"\\u2029", 3),
            _ => {
                escaped.push(*first);
                rest = after;
                continue;
            }
        };
        escaped.extend_from_slice(escape);
        rest = &rest[len..];
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_of_html_and_javascript_are_escaped() {
        let json = "[\"a<b>&\u{2028}\u{2029}\u{2030}\"]".as_bytes().to_vec();
        let escaped = "[\"a\\u003cb\\u003e\\u0026\\u2028\\u2029\u{2030}\"]";
        assert_eq!(escape_html(json), escaped.as_bytes());
        assert_eq!(escape_html(b"[1]".to_vec()), b"[1]");
    }

    #[test]
    fn errors_read_as_go_prints_them() {
        let missing = io::Error::from_raw_os_error(libc::ENOENT);
        assert_eq!(go_error(&missing), "no such file or directory");
        assert_eq!(
            go_error(&io::Error::from_raw_os_error(libc::ESRCH)),
            "no such process"
        );
    }
}
