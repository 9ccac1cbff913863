//! What a delivery must look like, written without the broker's code.

use crate::geography::{self, Place, Way};

/// The smallest payload: the number of its message.
pub(crate) const PAYLOAD_MIN: usize = 8;

/// A header that asks for a trace. The trace has no subscribers.
pub(crate) const TRACED: &str = "Nats-Trace-Dest: told.in.five.long.words\r\n";

/// A payload that says which message it is and shows every changed byte.
pub(super) fn payload(number: u64, len: usize) -> Vec<u8> {
    let mut bytes = number.to_le_bytes().to_vec();
    let mut rng = trunkline::base::rng::Rng::from_seed(number);
    while bytes.len() < len {
        bytes.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    bytes.truncate(len.max(PAYLOAD_MIN));
    bytes
}

/// How many numbers are out of order: all but the longest ascending selection.
pub(super) fn misplaced(numbers: &[u64]) -> usize {
    let mut ends: Vec<u64> = Vec::new();
    for number in numbers {
        match ends.partition_point(|end| end < number) {
            place if place == ends.len() => ends.push(*number),
            place => ends[place] = *number,
        }
    }
    numbers.len() - ends.len()
}

pub(super) fn has_subject(place: &Place, found: &str) -> bool {
    match place.way {
        Way::Passing => found.starts_with("_R_."),
        _ => found == place.name,
    }
}

/// A request to another account has a reply subject of the server's own.
pub(super) fn has_reply(place: &Place, reply: &str, found: &str) -> bool {
    match place.way {
        Way::Service { .. } if !reply.is_empty() => found.starts_with("_R_."),
        _ => found == reply,
    }
}

/// A request to another account says who asks. If it was traced, it is not traced any further
/// there.
pub(super) fn has_headers(
    place: &Place,
    from: usize,
    headers: Option<&[u8]>,
    found: Option<&[u8]>,
    understands: bool,
) -> bool {
    let is_response = matches!(place.way, Way::Response { .. } | Way::Passing);
    let crosses = is_response || matches!(place.way, Way::Service { .. });
    if !understands || !crosses {
        return found == headers.filter(|_| understands);
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let sent = headers.map_or_else(|| "NATS/1.0\r\n\r\n".to_owned(), text);
    let mut start = sent.replace(TRACED, "");
    let was_traced = start != sent;
    start.truncate(start.len() - "\r\n".len());
    let Some(found) = found.map(text) else {
        return headers.is_none() && is_response;
    };
    // The line may stand before or behind the one that says who asks.
    let others = found.replace("Nats-Trace-Dest: trace disabled\r\n", "");
    if was_traced != (others != found) {
        return false;
    }
    if is_response {
        return others == start + "\r\n";
    }
    start += &format!(
        "Nats-Request-Info: {{\"acc\":\"{}\"",
        geography::name_of(from)
    );
    others.starts_with(&start) && others.ends_with("}\r\n\r\n")
}

/// The naive matcher.
pub(crate) fn matches(pattern: &str, subject: &str) -> bool {
    let mut tokens = subject.split('.');
    for wanted in pattern.split('.') {
        match (wanted, tokens.next()) {
            (_, None) => return false,
            (">", Some(_)) => return true,
            ("*", Some(_)) => {}
            (wanted, Some(token)) if wanted == token => {}
            _ => return false,
        }
    }
    tokens.next().is_none()
}
