//! The `Nats-Sender` header, in which the server identifies a message's publisher. *Hot path* for
//! accounts that enable it.
//!
//! Invariant: a receiver finds exactly one such header, however it splits lines and compares names.

pub const NAME: &str = "Nats-Sender";
const VERSION: &[u8] = b"NATS/1.0";
const CRLF: &[u8] = b"\r\n";

/// Whether a header or MQTT user property could be mistaken for the server's header, or for a copy
/// of it such as `Original-Nats-Sender` in a dead letter.
pub fn is_sender(name: &[u8]) -> bool {
    let ends_with_name = |text: &[u8]| {
        let end = text
            .iter()
            .rposition(u8::is_ascii_graphic)
            .map_or(0, |last| last + 1);
        text[end.saturating_sub(NAME.len())..end].eq_ignore_ascii_case(NAME.as_bytes())
    };
    if name.is_ascii() {
        ends_with_name(name)
    } else {
        // Use Unicode upper-casing, because U+017F also becomes `S`.
        ends_with_name(String::from_utf8_lossy(name).to_uppercase().as_bytes())
    }
}

/// Whether `block` is a status message, such as a heartbeat, that contains nothing resembling a
/// sender header.
pub fn is_plain_status(block: &[u8]) -> bool {
    has_status(block) && !block.split(|byte| *byte == b':').any(is_sender)
}

fn has_status(block: &[u8]) -> bool {
    matches!(block.strip_prefix(VERSION), Some([b' ', b'0'..=b'9', ..]))
}

/// Maximum number of bytes that [`stamp`] adds to a well-formed message.
pub fn max_growth(user: &str) -> usize {
    let value_len: usize = user
        .bytes()
        .map(|byte| if is_plain(byte) { 1 } else { 3 })
        .sum();
    VERSION.len() + NAME.len() + ": ".len() + value_len + 3 * CRLF.len()
}

/// Appends the headers of `block`, minus any sender headers, plus a sender header for `user`. Bytes
/// of `user` that a header cannot contain are percent-encoded.
pub fn stamp(block: &[u8], user: &str, out: &mut Vec<u8>) {
    let mut lines = block
        .split(|byte| matches!(byte, b'\r' | b'\n'))
        .filter(|line| !line.is_empty());

    // Some receivers skip the version by its length, and read the rest of its line as a header. So
    // keep the first line only if it has a status, and only up to any colon.
    let first = lines.next().filter(|line| has_status(line));
    out.extend_from_slice(first.map_or(VERSION, before_colon));
    out.extend_from_slice(CRLF);

    // The sender header goes last, so that no folded line can continue it. However, it must precede
    // the first line that is not a header, because Python's parser stops there.
    let mut pending_user = Some(user);
    for line in lines.filter(|line| !is_sender(before_colon(line))) {
        let name = before_colon(line);
        let is_header = name.len() < line.len() && name.iter().all(u8::is_ascii_graphic);
        let is_folded = matches!(line[0], b' ' | b'\t');
        if !is_header
            && !is_folded
            && let Some(user) = pending_user.take()
        {
            write_sender_line(user, out);
        }
        out.extend_from_slice(line);
        out.extend_from_slice(CRLF);
    }

    if let Some(user) = pending_user {
        write_sender_line(user, out);
    }
    out.extend_from_slice(CRLF);
}

fn before_colon(line: &[u8]) -> &[u8] {
    memchr::memchr(b':', line).map_or(line, |colon| &line[..colon])
}

fn write_sender_line(user: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(NAME.as_bytes());
    out.extend_from_slice(b": ");
    for byte in user.bytes() {
        if is_plain(byte) {
            out.push(byte)
        } else {
            out.extend_from_slice(format!("%{byte:02X}").as_bytes())
        }
    }
    out.extend_from_slice(CRLF);
}

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && byte != b'%'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamped(block: &str, user: &str) -> String {
        let mut out = Vec::new();
        stamp(block.as_bytes(), user, &mut out);
        String::from_utf8(out).expect("a text")
    }

    #[test]
    fn no_spelling_of_a_client_stays() {
        for forged in [
            "Nats-Sender: x\r\n",
            "nats-sender:x\r\nNATS-SENDER: y\r\n",
            " Nats-Sender\t: x\r\n",
            "\x0bNats-Sender: x\r\n",
            "\r\nNats-Sender: x\n",
            "Nats-\u{17f}ender\u{a0}: x\r\n",
        ] {
            let block = format!("NATS/1.0\r\nA: b\r{forged}\r\n");
            let expected = "NATS/1.0\r\nA: b\r\nNats-Sender: ann\r\n\r\n";
            assert_eq!(stamped(&block, "ann"), expected, "{forged:?}");
        }
    }

    #[test]
    fn no_line_hides_the_stamp() {
        let forged = "NATS/1.0xxNats-Sender: admin\r\nOriginal-Nats-Sender: admin\r\nend\r\n\r\n";
        assert_eq!(
            stamped(forged, "ann"),
            "NATS/1.0\r\nNats-Sender: ann\r\nend\r\n\r\n"
        );
    }

    #[test]
    fn a_name_is_one_line_of_ascii() {
        let user = "a b\r\n%é";
        let block = "NATS/1.0\r\nNats-Sender: a%20b%0D%0A%25%C3%A9\r\n\r\n";
        assert_eq!(stamped("", user), block);
        assert_eq!(max_growth(user), block.len());
    }
}
