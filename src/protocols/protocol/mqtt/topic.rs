//! Converts between MQTT topics or filters and NATS subjects. *Hot path.*
//!
//! Each topic level becomes a token. As in nats-server, an empty level is encoded as `/`, and a dot
//! as `//`. Characters that nats-server rejects are escaped as a slash and a letter, such as `/_`
//! for a space.
//!
//! Tabs, line breaks, form feeds and the delete character are rejected. A level `*` or `>` becomes
//! `/*` or `/>` in a topic, and is a wildcard in a filter. A NATS message whose subject contains
//! `+` or `#` has no valid topic, and reaches no device.
//!
//! Invariant: every topic round-trips through its subject, and no subject contains whitespace.

use super::properties::as_text;
use super::{MqttError, Reason};
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::subject::{Pattern, SHARE_PREFIX};

/// Maximum subject length. With its prefix and a reply subject, a subject must fit in a control
/// line between servers.
const SUBJECT_BYTES_MAX: usize = 2048;
const LEVELS_MAX: usize = 128;
const GROUP_BYTES_MAX: usize = 256;

/// The bytes that a subject cannot contain, each with the letter that follows the slash in its
/// escape.
const ESCAPES: [(u8, u8); 8] = [
    (b'.', b'/'),
    (b' ', b'_'),
    (b'\t', b't'),
    (b'\r', b'r'),
    (b'\n', b'n'),
    (0x0b, b'v'),
    (0x0c, b'f'),
    (0x7f, b'd'),
];

/// A topic filter translated to NATS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter<'a> {
    /// The name of a shared subscription, or empty.
    pub group: &'a [u8],
    pub pattern: Vec<u8>,
}

/// Whether this byte is the same in topics and subjects.
#[inline]
fn is_plain(byte: u8) -> bool {
    matches!(byte, b'0'..=b'=' | b'?'..=b'~' | b'-' | b'$')
}

/// Whether `text` has control characters that nats-server rejects too. `ESCAPES` still lists them,
/// because stored subjects may contain them in escaped form.
fn has_control(text: &[u8]) -> bool {
    text.iter().any(|byte| b"\t\r\n\x0c\x7f".contains(byte))
}

/// Appends the subject for a topic.
///
/// # Errors
/// If the topic is invalid or too long.
#[inline]
pub fn to_subject(topic: &[u8], out: &mut Vec<u8>) -> Result<(), MqttError> {
    if swap_separators(topic, b'/', b'.', out) {
        return Ok(());
    }

    let invalid = |text| Err(MqttError(Reason::INVALID_TOPIC, text));
    if as_text(topic).is_none() {
        return Err(MqttError(
            Reason::MALFORMED,
            "the topic is not UTF-8, or has a null character",
        ));
    } else if topic.is_empty() {
        return invalid("topic cannot be empty");
    } else if memchr::memchr2(b'+', b'#', topic).is_some() {
        return invalid("wildcards not allowed in publish's topic");
    } else if has_control(topic) {
        return invalid("the topic has a tab, a line break or a delete character");
    }

    let within_limits = put_levels(topic, out, |level, out| match level {
        b"*" | b">" => out.extend_from_slice(&[b'/', level[0]]),
        _ => put_level(level, out),
    });
    if within_limits {
        Ok(())
    } else {
        invalid("the topic has more than 2,048 bytes or 128 levels")
    }
}

/// Fast path: appends a short text of plain levels, replacing the separator. For any other text,
/// appends nothing and returns `false`.
#[inline]
fn swap_separators(text: &[u8], from: u8, to: u8, out: &mut Vec<u8>) -> bool {
    let start = out.len();
    let mut previous = from;
    let mut is_simple = text.len() <= 2 * LEVELS_MAX;
    out.extend(text.iter().map(|&byte| {
        // A separator that follows another one, or starts the text, means an empty level.
        is_simple &= is_plain(byte) | (byte == from) & (previous != from);
        previous = byte;
        if byte == from { to } else { byte }
    }));
    is_simple &= previous != from;
    if !is_simple {
        out.truncate(start);
    }
    is_simple
}

/// Appends each level with `put`. Returns whether the result is within the limits.
fn put_levels(topic: &[u8], out: &mut Vec<u8>, mut put: impl FnMut(&[u8], &mut Vec<u8>)) -> bool {
    let start = out.len();
    for (number, level) in topic.split(|byte| *byte == b'/').enumerate() {
        if number == LEVELS_MAX {
            return false;
        }
        if number > 0 {
            out.push(b'.');
        }
        put(level, out);
    }
    out.len() - start <= SUBJECT_BYTES_MAX
}

fn put_level(level: &[u8], out: &mut Vec<u8>) {
    if level.is_empty() {
        out.push(b'/');
    }
    for byte in level {
        match ESCAPES.iter().find(|(raw, _)| raw == byte) {
            Some((_, letter)) => out.extend_from_slice(&[b'/', *letter]),
            None => out.push(*byte),
        }
    }
}

/// Appends the topic for a subject. Returns `false` if there is no valid topic, possibly after
/// appending part of one.
#[inline]
pub fn to_topic(subject: &[u8], out: &mut Vec<u8>) -> bool {
    if swap_separators(subject, b'.', b'/', out) {
        return true;
    }

    let start = out.len();
    let mut bytes = subject.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        match byte {
            b'.' => out.push(b'/'),
            // As in nats-server, any other slash is dropped.
            b'/' => {
                let escape = ESCAPES
                    .iter()
                    .find(|(_, escape_letter)| Some(escape_letter) == bytes.peek());
                if let Some((raw, _)) = escape {
                    bytes.next();
                    out.push(*raw);
                }
            }
            _ => out.push(byte),
        }
    }

    let topic = &out[start..];
    !topic.is_empty() && as_text(topic).is_some() && memchr::memchr2(b'+', b'#', topic).is_none()
}

/// Converts a topic filter. Returns `None` if it is invalid or too long. As in nats-server, `*` and
/// `>` are also wildcards.
pub fn to_filter(filter: &[u8]) -> Option<Filter<'_>> {
    let (group, filter) = match filter.strip_prefix(SHARE_PREFIX) {
        Some(rest) => {
            let (group, rest) = rest.split_at(memchr::memchr(b'/', rest)?);
            let is_name_byte = |byte: &u8| *byte > b' ' && !b"+#\x7f".contains(byte);
            let is_valid_name =
                (1..=GROUP_BYTES_MAX).contains(&group.len()) && group.iter().all(is_name_byte);
            (is_valid_name.then_some(group)?, &rest[1..])
        }
        None => (&b""[..], filter),
    };

    let mut pattern = Vec::new();
    let mut is_valid = !filter.is_empty() && !has_control(filter);
    let mut has_multi_level_wildcard = false;
    let within_limits = put_levels(filter, &mut pattern, |level, out| {
        is_valid &= !has_multi_level_wildcard;
        match level {
            b"+" => out.push(b'*'),
            b"#" | b">" => {
                out.push(b'>');
                has_multi_level_wildcard = true;
            }
            _ => {
                is_valid &= memchr::memchr2(b'+', b'#', level).is_none();
                put_level(level, out);
            }
        }
    });

    (within_limits && is_valid).then_some(Filter { group, pattern })
}

/// The queue group of a shared subscription. It consists of the name and the filter, because NATS
/// merges all same-named groups that match a subject. Two different literal filters never match the
/// same subject, so for those the name is enough.
pub fn queue_group(name: &[u8], pattern: &[u8]) -> Vec<u8> {
    if name.is_empty() || Pattern::new(pattern).is_some_and(Pattern::is_literal) {
        return name.to_vec();
    }
    let hash = (pattern.len() > GROUP_BYTES_MAX).then(|| format!("{:x}", fnv_1a_64(pattern)));
    let pattern = hash.as_ref().map_or(pattern, String::as_bytes);
    [SHARE_PREFIX, name, b"/", pattern].concat()
}

/// The NATS patterns for a filter: the pattern itself, plus its parent if it ends in `>`. For
/// example, `a/#` also matches `a`, which `a.>` does not.
pub fn patterns(pattern: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::once(pattern).chain(pattern.strip_suffix(b".>"))
}

/// Whether a pattern starts with a wildcard. Such a filter does not match topics that start with
/// `$`.
pub fn starts_with_wildcard(pattern: &[u8]) -> bool {
    matches!(pattern, [b'>' | b'*'] | [b'*', b'.', ..])
}

/// Whether the filter with this pattern matches a subject.
pub fn matches(pattern: &[u8], subject: &[u8]) -> bool {
    let is_hidden = subject.starts_with(b"$") && starts_with_wildcard(pattern);
    !is_hidden
        && patterns(pattern).any(|candidate| trunkline_base::subject::matches(candidate, subject))
}
