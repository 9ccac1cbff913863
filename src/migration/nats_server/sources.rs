//! The source positions of a nats-server stream: how far it has copied from each of its sources.
//! The positions come from `sources.db`, which is never encrypted, and from the headers of messages
//! stored after that file was written. Before 2.15, only the headers exist.
//!
//! ```text
//! 1 | count u64 | first sequence not covered u64 | each: key, position, identity
//! ```

use trunkline_jetstream::backup::nats_files::take_array;
use trunkline_jetstream::portable::SourcePositions;
use trunkline_log::Sequence;
use trunkline_protocols::protocol::headers;

const VERSION: u8 = 1;

/// Limits the number of keys taken from headers, because any publisher can set the header.
const KEYS_MAX: usize = 1 << 16;

/// Parses `sources.db`. Returns the positions, and the sequence of the first message that the file
/// does not cover. Returns `None` if the file is corrupt or has another version.
pub fn read(mut file: &[u8]) -> Option<(SourcePositions, Sequence)> {
    let [VERSION] = take_array(&mut file)? else {
        return None;
    };
    let count = u64::from_le_bytes(take_array(&mut file)?);
    let first_uncovered = u64::from_le_bytes(take_array(&mut file)?);
    let mut positions = SourcePositions::default();
    positions.add_encoded(file)?;
    (positions.0.len() as u64 == count).then_some((positions, first_uncovered))
}

/// Serializes `sources.db`. `last` is the stream's last sequence.
pub fn write(positions: &SourcePositions, last: Sequence) -> Vec<u8> {
    let numbers = [positions.0.len() as u64, last + 1].map(u64::to_le_bytes);
    [&[VERSION], numbers.as_flattened(), &positions.encode()].concat()
}

/// Updates `positions` from the next message's `Nats-Stream-Source` header. Returns `None` if that
/// header is missing or malformed.
pub fn update_from_headers(positions: &mut SourcePositions, header_block: &[u8]) -> Option<()> {
    let (_, value) =
        headers::iter(header_block).find(|(name, _)| *name == b"Nats-Stream-Source")?;
    let mut fields = value.split(|byte| *byte == b' ');
    let origin = fields.next()?;
    let position = fields.next()?;
    let key = [origin, fields.next()?, fields.next()?].join(&b' ');
    let position = std::str::from_utf8(position).ok()?.parse().ok()?;
    let identity = fields.nth(1).unwrap_or_default();
    if positions.0.len() < KEYS_MAX || positions.0.contains_key(&key) {
        positions.0.insert(key, (position, identity.to_vec()));
    }
    Some(())
}
