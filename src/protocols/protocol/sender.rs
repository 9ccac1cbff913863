//! The header `Nats-Sender`, with which the server says who has published a message. *Hot path* of
//! the accounts that ask for it.
//!
//! Invariant: however a receiver splits the lines and spells the names, it finds one such header.

const NAME: &str = "Nats-Sender";
const VERSION: &[u8] = b"NATS/1.0";
const CRLF: &[u8] = b"\r\n";

/// Whether a header or an MQTT user property could be taken for the server's.
pub fn is_sender(name: &[u8]) -> bool {
    match name.is_ascii() {
        true => {
            let is_sign = |byte: &u8| byte.is_ascii_graphic();
            let start = name.iter().position(is_sign).unwrap_or(0);
            let end = name.iter().rposition(is_sign).map_or(0, |last| last + 1);
            name[start..end].eq_ignore_ascii_case(NAME.as_bytes())
        }
        // Unicode has further blanks, and another letter whose capital is `S`.
        false => (String::from_utf8_lossy(name).trim().to_uppercase()).eq_ignore_ascii_case(NAME),
    }
}

/// The most bytes by which [`stamp`] makes a well-formed message grow.
pub fn growth(user: &str) -> usize {
    let value: usize = user
        .bytes()
        .map(|byte| if is_plain(byte) { 1 } else { 3 })
        .sum();
    VERSION.len() + NAME.len() + ": ".len() + value + 3 * CRLF.len()
}

/// Appends a block with the headers of `block`, without any that names a sender, and then the name
/// of `user`. That is written as in a URL, as far as a header could not have it.
pub fn stamp(block: &[u8], user: &str, into: &mut Vec<u8>) {
    let lines = block.split(|byte| matches!(byte, b'\r' | b'\n'));
    let mut lines = lines.filter(|line| !line.is_empty());
    let first = lines.next().filter(|line| line.starts_with(VERSION));
    into.extend_from_slice(first.unwrap_or(VERSION));
    into.extend_from_slice(CRLF);
    for line in lines {
        let name = memchr::memchr(b':', line).map_or(line, |colon| &line[..colon]);
        if !is_sender(name) {
            into.extend_from_slice(line);
            into.extend_from_slice(CRLF);
        }
    }
    // It comes last, so that no folded line continues it.
    into.extend_from_slice(NAME.as_bytes());
    into.extend_from_slice(b": ");
    for byte in user.bytes() {
        match is_plain(byte) {
            true => into.push(byte),
            false => into.extend_from_slice(format!("%{byte:02X}").as_bytes()),
        }
    }
    into.extend_from_slice(b"\r\n\r\n");
}

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && byte != b'%'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamped(block: &str, user: &str) -> String {
        let mut into = Vec::new();
        stamp(block.as_bytes(), user, &mut into);
        String::from_utf8(into).expect("a text")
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
    fn a_name_is_one_line_of_ascii() {
        let (user, block) = (
            "a b\r\n%é",
            "NATS/1.0\r\nNats-Sender: a%20b%0D%0A%25%C3%A9\r\n\r\n",
        );
        assert_eq!(stamped("", user), block);
        assert_eq!(growth(user), block.len());
    }
}
