//! Deliveries to clients: `MSG` and `HMSG`. *Hot path.*
//!
//! ```text
//! HMSG orders.new 12 _INBOX.7 12 17\r\n<headers>hello\r\n
//! └───── head ──────┘└─────────────── tail ─────────────┘
//! ```
//!
//! Heads are kept in the form for `HMSG`. Dropping the leading `H` gives the head for `MSG`.

use crate::protocol::message::Message;

const VERB: &[u8] = b"HMSG ";

/// Writes the head for all deliveries of `subject` to the subscription `sid`.
pub fn write_head(subject: &[u8], sid: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(VERB);
    out.extend_from_slice(subject);
    out.push(b' ');
    out.extend_from_slice(sid);
    out.push(b' ');
}

/// Writes the head of a single delivery, in the form that [`head_for`] returns.
#[inline(always)]
pub fn write_head_for(has_headers: bool, subject: &[u8], sid: &[u8], out: &mut Vec<u8>) {
    if has_headers {
        out.extend_from_slice(VERB);
    } else {
        out.extend_from_slice(without_headers(VERB));
    }
    out.extend_from_slice(subject);
    match *sid {
        [digit] => out.extend_from_slice(&[b' ', digit, b' ']),
        [first, second] => out.extend_from_slice(&[b' ', first, second, b' ']),
        _ => {
            out.push(b' ');
            out.extend_from_slice(sid);
            out.push(b' ');
        }
    }
}

/// Returns the subject in `head`, given the subject's length.
#[inline(always)]
pub fn subject_of(head: &[u8], subject_len: usize) -> &[u8] {
    &head[VERB.len()..VERB.len() + subject_len]
}

#[inline]
pub fn head_len(subject: &[u8], sid: &[u8]) -> usize {
    VERB.len() + subject.len() + sid.len() + 2
}

/// Splits a head into its subject and sid.
#[inline]
pub fn split_head(head: &[u8]) -> (&[u8], &[u8]) {
    let words = &head[VERB.len()..head.len() - 1];
    let space = words
        .iter()
        .rposition(|byte| *byte == b' ')
        .expect("a head contains a subject and a sid");
    (&words[..space], &words[space + 1..])
}

/// Returns the `HMSG` or `MSG` form of `head`, depending on whether the message has headers.
#[inline(always)]
pub fn head_for<'h>(head: &'h [u8], message: &Message<'_>) -> &'h [u8] {
    match message.header_len {
        Some(_) => head,
        None => without_headers(head),
    }
}

#[inline(always)]
fn without_headers(head: &[u8]) -> &[u8] {
    &head[b"H".len()..]
}

/// Writes a delivery, and returns the size of the message.
pub(super) fn write(head: &[u8], message: &Message<'_>, out: &mut Vec<u8>) -> usize {
    out.extend_from_slice(head_for(head, message));
    out.extend_from_slice(message.tail);
    message.size()
}

/// Writes a delivery to a client without header support. Like nats-server (`client.go`), strips the
/// headers.
pub(super) fn write_without_headers(
    head: &[u8],
    message: &Message<'_>,
    out: &mut Vec<u8>,
) -> usize {
    out.extend_from_slice(without_headers(head));
    message.write_tail_without_headers(out);
    message.payload().len()
}

/// The control line of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line<'a> {
    pub subject: &'a [u8],
    pub sid: &'a [u8],
    /// Empty without a reply subject.
    pub reply: &'a [u8],
    /// 0 for a `MSG`.
    pub header_len: usize,
    /// Bytes of headers and payload.
    pub size: usize,
}

/// Parses the control line of a delivery. `None` for any other line.
pub fn read_line(line: &[u8]) -> Option<Line<'_>> {
    let words: Vec<&[u8]> = line.trim_ascii_end().split(|byte| *byte == b' ').collect();
    let (verb, words) = words.split_first()?;
    let (args, header_len, size) = match (*verb, words) {
        (b"MSG", [args @ .., size]) => (args, 0, parse_number(size)?),
        (b"HMSG", [args @ .., headers, size]) => {
            (args, parse_number(headers)?, parse_number(size)?)
        }
        _ => return None,
    };
    let (subject, sid, reply) = match args {
        [subject, sid] => (subject, sid, &b""[..]),
        [subject, sid, reply] => (subject, sid, *reply),
        _ => return None,
    };

    (header_len <= size).then_some(Line {
        subject,
        sid,
        reply,
        header_len,
        size,
    })
}

fn parse_number(digits: &[u8]) -> Option<usize> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::dialect::Dialect;
    use crate::protocol::message::write_tail;

    const HEADERS: &[u8] = b"NATS/1.0\r\nA: b\r\n\r\n";

    /// The delivery of a message with these headers in each dialect, and its size.
    fn written(headers: &[u8]) -> [(String, usize); 2] {
        let mut tail = Vec::new();
        let line = write_tail(&mut tail, b"in", headers, b"hi").len();
        let narrow = |len: usize| u32::try_from(len).expect("short");
        let message = Message {
            subject: b"a.b",
            tail: &tail,
            line_len: narrow(line),
            reply_len: 2,
            header_len: (!headers.is_empty()).then(|| narrow(headers.len())),
        };
        let mut head = Vec::new();
        write_head(b"a.b", b"7", &mut head);
        assert_eq!(subject_of(&head, 3), b"a.b");
        [Dialect::Msg, Dialect::Hmsg].map(|dialect| {
            let mut text = Vec::new();
            let size = dialect.write(&head, &message, &mut text);
            let is_copied = text == [head_for(&head, &message), message.tail].concat();
            assert_eq!(dialect.keeps_tail(&message), is_copied);
            (String::from_utf8(text).expect("text"), size)
        })
    }

    #[test]
    fn headers_go_to_clients_that_understand_them() {
        let plain = ("MSG a.b 7 in 2\r\nhi\r\n".to_owned(), 2);
        assert_eq!(written(b""), [plain.clone(), plain.clone()]);
        let text = "HMSG a.b 7 in 18 20\r\nNATS/1.0\r\nA: b\r\n\r\nhi\r\n";
        assert_eq!(written(HEADERS), [plain, (text.to_owned(), 20)]);
    }

    #[test]
    fn a_head_gives_its_parts_back() {
        let mut head = Vec::new();
        write_head(b"a.b", b"17", &mut head);
        assert_eq!(split_head(&head), (&b"a.b"[..], &b"17"[..]));
        assert_eq!(head.len(), head_len(b"a.b", b"17"));
    }

    #[test]
    fn control_lines_are_parsed() {
        let expected = Line {
            subject: b"a.b",
            sid: b"7",
            reply: b"",
            header_len: 0,
            size: 5,
        };
        assert_eq!(read_line(b"MSG a.b 7 5\r\n"), Some(expected));
        let with_headers = Line {
            reply: b"in",
            header_len: 3,
            ..expected
        };
        assert_eq!(read_line(b"HMSG a.b 7 in 3 5"), Some(with_headers));
        for other in [
            "PING",
            "",
            "MSG a.b 5",
            "MSG a.b 7 in more 5",
            "MSG a.b 7 x",
            "HMSG a.b 7 5",
            "HMSG a.b 7 9 5",
        ] {
            assert_eq!(read_line(other.as_bytes()), None, "{other}");
        }
    }
}
