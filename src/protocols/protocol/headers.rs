//! Header blocks: `NATS/1.0[ status]\r\nKey: value\r\n…\r\n`. *Control path.*
//!
//! As in nats-server (`client.go`), malformed blocks are accepted, and the publisher's other
//! headers are left untouched.

const VERSION: &[u8] = b"NATS/1.0\r\n";
const CRLF: &[u8] = b"\r\n";

/// Returns a copy of `block` with the header added at the end, and any others of the same name
/// removed. An empty `block` means that there were no headers.
pub fn with(block: &[u8], name: &str, value: &[u8]) -> Vec<u8> {
    // The 6 bytes are `: ` and two CRLFs.
    let mut out = Vec::with_capacity(block.len() + VERSION.len() + name.len() + value.len() + 6);
    write_with(block, name, value, &mut out);
    out
}

/// Like [`with`], but overwrites `out` with the result.
pub fn write_with(block: &[u8], name: &str, value: &[u8], out: &mut Vec<u8>) {
    let lines = block.strip_suffix(CRLF).filter(|lines| !lines.is_empty());
    out.clear();
    match lines {
        None => out.extend_from_slice(VERSION),
        Some(lines) => {
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                if !is_header_named(line, name) {
                    out.extend_from_slice(line);
                }
            }
            if !out.ends_with(b"\n") {
                // Terminate the last line, or the new header would become part of its value.
                out.extend_from_slice(CRLF);
            }
        }
    }
    for part in [name.as_bytes(), b": ", value, CRLF, CRLF] {
        out.extend_from_slice(part);
    }
}

/// Whether a block has a header that [`with`] would replace.
pub fn has(block: &[u8], name: &str) -> bool {
    let mut lines = block.split(|byte| *byte == b'\n');
    lines.any(|line| is_header_named(line, name))
}

/// Iterates over the headers of a block in order, trimming whitespace around the values.
pub fn iter(block: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let lines = block.split(|byte| *byte == b'\n').skip(1);
    lines.filter_map(|line| {
        let colon = memchr::memchr(b':', line)?;
        Some((&line[..colon], line[colon + 1..].trim_ascii()))
    })
}

/// Whether `line` is the header `name`, ignoring case and surrounding whitespace. nats-server
/// removes only the exact spelling, but a more lenient receiver could then mistake a client's
/// header for the server's.
fn is_header_named(line: &[u8], name: &str) -> bool {
    let colon = memchr::memchr(b':', line);
    colon.is_some_and(|colon| {
        line[..colon]
            .trim_ascii()
            .eq_ignore_ascii_case(name.as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_new(block: &str) -> String {
        String::from_utf8(with(block.as_bytes(), "Key", b"new")).expect("text")
    }

    #[test]
    fn a_new_header_replaces_others_of_its_name() {
        for (before, after) in [
            ("", "NATS/1.0\r\nKey: new\r\n\r\n"),
            ("NATS/1.0\r\n\r\n", "NATS/1.0\r\nKey: new\r\n\r\n"),
            ("NATS/1.0 503\r\n\r\n", "NATS/1.0 503\r\nKey: new\r\n\r\n"),
            (
                "NATS/1.0\r\nA: 1\r\nKey: old\r\nKeys: x\r\nKey:old\r\n\r\n",
                "NATS/1.0\r\nA: 1\r\nKeys: x\r\nKey: new\r\n\r\n",
            ),
            (
                "NATS/1.0\r\nkey: old\r\nA: 1\r\n KEY : old\r\n\tKey:\r\nA Key: x\r\n\r\n",
                "NATS/1.0\r\nA: 1\r\nA Key: x\r\nKey: new\r\n\r\n",
            ),
            (
                "NATS/1.0\r\nA: 1\r\n",
                "NATS/1.0\r\nA: 1\r\nKey: new\r\n\r\n",
            ),
        ] {
            assert_eq!(with_new(before), after, "{before:?}");
        }
    }

    #[test]
    fn headers_are_read_in_order() {
        let block = b"NATS/1.0 100 idle\r\nA: 1\r\nB:  two \r\nA:3\r\nnot one\r\n\r\n";
        let found: Vec<(&[u8], &[u8])> = iter(block).collect();
        let wanted: [(&[u8], &[u8]); 3] = [(b"A", b"1"), (b"B", b"two"), (b"A", b"3")];
        assert_eq!(found, wanted);
    }
}
