//! The steps of a compiled destination: each writes one token. *Hot path.*
//!
//! A step reads the tokens of the subject and never fails. A missing token counts as empty.

use super::function::End;
use crate::bytes::write_decimal;
use crate::fnv::fnv_1a_32;

/// One token of the destination. Positions are indices of the subject's tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Literal(Box<[u8]>),
    Wildcard(usize),
    Partition {
        /// The tokens to hash; if empty, the whole subject.
        positions: Box<[usize]>,
        count: u32,
    },
    Split {
        position: usize,
        delimiter: Box<[u8]>,
    },
    /// Splits a token in two, `at` bytes from an end.
    Cut {
        position: usize,
        at: i32,
        from: End,
    },
    /// Splits a token into chunks of `size` bytes.
    Slice {
        position: usize,
        size: i32,
        from: End,
    },
    /// Keeps `length` bytes at one end.
    Keep {
        position: usize,
        length: i32,
        from: End,
    },
    Random(u32),
}

impl Step {
    /// Number of times that the step reads a token or the whole subject.
    pub(super) fn reads(&self) -> usize {
        match self {
            Step::Literal(_) | Step::Random(_) => 0,
            Step::Partition { positions, .. } => positions.len().max(1),
            _ => 1,
        }
    }

    pub(super) fn write(
        &self,
        subject: &[u8],
        subject_tokens: &[&[u8]],
        random: &mut impl FnMut(u32) -> u32,
        result: &mut Vec<u8>,
    ) {
        // A pattern that is being rewritten may have fewer tokens than the transform's source.
        let token = |position: &usize| subject_tokens.get(*position).copied().unwrap_or_default();
        match self {
            Step::Literal(text) => result.extend_from_slice(text),
            Step::Wildcard(position) => result.extend_from_slice(token(position)),
            Step::Partition { positions, count } => {
                let hash = if positions.is_empty() {
                    fnv_1a_32(subject)
                } else {
                    fnv_1a_32(positions.iter().flat_map(token))
                };
                write_decimal(hash.checked_rem(*count).unwrap_or(0).into(), result);
            }
            Step::Split {
                position,
                delimiter,
            } => write_split(result, token(position), delimiter),
            Step::Cut { position, at, from } => write_cut(result, token(position), *at, *from),
            Step::Slice {
                position,
                size,
                from,
            } => write_slices(result, token(position), *size, *from),
            Step::Keep {
                position,
                length,
                from,
            } => {
                let token = token(position);
                result.extend_from_slice(match (inner_length(token, *length), from) {
                    (None, _) => token,
                    (Some(length), End::Left) => &token[..length],
                    (Some(length), End::Right) => &token[token.len() - length..],
                });
            }
            // With only one possible value, the result is 0, as for partitions.
            Step::Random(0 | 1) => result.push(b'0'),
            Step::Random(bound) => write_decimal(random(*bound).into(), result),
        }
    }
}

/// Returns `length` if it is positive and shorter than `token`. Otherwise the function leaves the
/// token unchanged.
fn inner_length(token: &[u8], length: i32) -> Option<usize> {
    let length = usize::try_from(length).ok()?;
    (0 < length && length < token.len()).then_some(length)
}

fn write_cut(result: &mut Vec<u8>, token: &[u8], at: i32, from: End) {
    let Some(at) = inner_length(token, at) else {
        result.extend_from_slice(token);
        return;
    };
    let (left, right) = token.split_at(match from {
        End::Left => at,
        End::Right => token.len() - at,
    });
    result.extend_from_slice(left);
    result.push(b'.');
    result.extend_from_slice(right);
}

fn write_slices(result: &mut Vec<u8>, token: &[u8], size: i32, from: End) {
    let Some(size) = inner_length(token, size) else {
        result.extend_from_slice(token);
        return;
    };
    // The short remainder goes at the opposite end.
    let (remainder, full_slices) = token.split_at(match from {
        End::Left => 0,
        End::Right => token.len() % size,
    });
    result.extend_from_slice(remainder);
    for (index, slice) in full_slices.chunks(size).enumerate() {
        if index > 0 || !remainder.is_empty() {
            result.push(b'.');
        }
        result.extend_from_slice(slice);
    }
}

/// Writes the non-empty parts between delimiters. Each is preceded by a dot, except the first part,
/// and the second if the first is empty.
fn write_split(result: &mut Vec<u8>, token: &[u8], delimiter: &[u8]) {
    let parts = split(token, delimiter);
    for (index, part) in parts.iter().enumerate() {
        result.extend_from_slice(part);
        let next_is_nonempty = parts.get(index + 1).is_some_and(|next| !next.is_empty());
        if next_is_nonempty && !(index == 0 && part.is_empty()) {
            result.push(b'.');
        }
    }
}

/// The parts between delimiters. An empty delimiter splits the token into characters.
fn split<'a>(token: &'a [u8], delimiter: &[u8]) -> Vec<&'a [u8]> {
    let mut parts = Vec::new();
    let mut rest = token;
    if delimiter.is_empty() {
        while !rest.is_empty() {
            let (character, tail) = rest.split_at(character_length(rest));
            parts.push(character);
            rest = tail;
        }
        return parts;
    }

    while let Some(at) = memchr::memmem::find(rest, delimiter) {
        parts.push(&rest[..at]);
        rest = &rest[at + delimiter.len()..];
    }
    parts.push(rest);
    parts
}

/// The length of the first character. An invalid byte counts as one character.
fn character_length(bytes: &[u8]) -> usize {
    let head = &bytes[..bytes.len().min(4)];
    let valid = match std::str::from_utf8(head) {
        Ok(text) => text,
        Err(error) => std::str::from_utf8(&head[..error.valid_up_to()]).unwrap_or_default(),
    };
    valid.chars().next().map_or(1, char::len_utf8)
}
