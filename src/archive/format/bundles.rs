//! The bundle format. A bundle is one object that holds the deltas (recent changes) of many
//! streams. Its index lets a reader fetch the delta of a single stream.
//!
//! ```text
//! bundle: "TRKLARC", 2 u8 | length of the index u32 | index | parts
//! index:  for each part: its length, a count, the numbers of its streams
//! part:   deltas
//! ```
//!
//! The index and each part are sealed (compressed, then checksummed or encrypted) like separate
//! objects. The index is sealed under the name `BUNDLE#`, and each part under `BUNDLE#POSITION`. A
//! version 1 bundle is a single sealed sequence of deltas.

use super::frames;
use super::keys::MasterKey;
use super::points::Delta;
use crate::bucket::Error;
use std::ops::Range;
use trunkline_base::codec::{Decode, Encode};

const MAGIC: &[u8; 8] = b"TRKLARC\x02";
pub(crate) const HEAD_BYTES: usize = 12;
/// Maximum size of a part that small deltas share.
const SHARED_BYTES_MAX: usize = 8 << 10;

/// The parts of an unsealed bundle.
#[derive(Debug, Default)]
pub(crate) struct BundleParts(Vec<UnsealedPart>);

#[derive(Debug, Default)]
struct UnsealedPart {
    streams: Vec<u64>,
    /// The encoded deltas of `streams`.
    content: Vec<u8>,
}

/// An entry in the index.
#[derive(Clone, Debug)]
pub struct Part {
    position: usize,
    pub(crate) range: Range<usize>,
    pub(crate) streams: Vec<u64>,
}

impl BundleParts {
    pub(crate) fn add(&mut self, delta: &Delta<'_>) {
        let part = match self.0.last_mut() {
            Some(last) if last.content.len() + delta.changes.len() <= SHARED_BYTES_MAX => last,
            _ => self.0.push_mut(UnsealedPart::default()),
        };

        // The first element of `manifest` is the stream number.
        part.streams.push(delta.manifest[0]);
        delta.write(&mut part.content);
    }

    pub(crate) fn seal(&self, key: &MasterKey, name: &str) -> Vec<u8> {
        let mut index = Vec::new();
        let mut parts = Vec::new();
        for (position, UnsealedPart { streams, content }) in self.0.iter().enumerate() {
            let part = frames::seal(key, &format!("{name}#{position}"), content);
            index.put_varints(&[part.len() as u64, streams.len() as u64]);
            index.put_varints(streams);
            parts.push(part);
        }

        let index = frames::seal(key, &format!("{name}#"), &index);
        let length = u32::try_from(index.len()).expect("a bundle's index is smaller than 4 GiB");
        let head = [&MAGIC[..], &length.to_le_bytes(), &index].concat();
        parts.insert(0, head);
        parts.concat()
    }
}

impl Part {
    /// Unseals the part and returns its deltas. `bytes` is the content of its range.
    pub(crate) fn open(
        &self,
        key: &MasterKey,
        name: &str,
        bytes: Vec<u8>,
    ) -> Result<Vec<u8>, Error> {
        frames::open(key, &format!("{name}#{}", self.position), bytes)
            .map_err(|_| Error::Damaged(name.to_owned()))
    }
}

/// Returns the end offset of the index, given the bundle's first bytes. `None` for version 1.
pub(crate) fn index_end(head: &[u8]) -> Option<usize> {
    let length = u32::from_le_bytes(*head.strip_prefix(MAGIC)?.first_chunk()?);
    HEAD_BYTES.checked_add(length as usize)
}

/// Parses the index at the start of a bundle.
pub(crate) fn parse_index(key: &MasterKey, name: &str, head: &[u8]) -> Result<Vec<Part>, Error> {
    let read = || {
        let mut end = index_end(head)?;
        let sealed = head.get(HEAD_BYTES..end)?.to_vec();
        let content = frames::open(key, &format!("{name}#"), sealed).ok()?;
        let mut rest = &content[..];
        let mut parts = Vec::new();
        while !rest.is_empty() {
            let [length, count] = rest.take_varints()?;
            let start = end;
            end = start.checked_add(usize::try_from(length).ok().filter(|len| *len > 0)?)?;
            parts.push(Part {
                position: parts.len(),
                range: start..end,
                streams: (0..count)
                    .map(|_| rest.take_varint())
                    .collect::<Option<_>>()?,
            });
        }
        Some(parts)
    };
    read().ok_or_else(|| Error::Damaged(name.to_owned()))
}

/// Returns all deltas of a bundle of either version.
///
/// # Errors
/// Fails if any byte of the bundle is damaged.
pub fn open(key: &MasterKey, name: &str, object: Vec<u8>) -> Result<Vec<u8>, Error> {
    let Some(mut end) = index_end(&object) else {
        return frames::open(key, name, object);
    };

    let mut content = Vec::new();
    for part in parse_index(key, name, &object)? {
        let bytes = object.get(part.range.clone()).unwrap_or_default();
        content.extend(part.open(key, name, bytes.to_vec())?);
        end = part.range.end;
    }
    if end == object.len() {
        Ok(content)
    } else {
        Err(Error::Damaged(name.to_owned()))
    }
}
