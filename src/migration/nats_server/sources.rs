//! How far the sources of a stream of nats-server are: `sources.db`, which is never encrypted, and
//! the headers of the messages that were stored after it. Before 2.15 there are only the headers.
//!
//! ```text
//! 1 | count u64 | the first sequence that it does not know u64 | each: key, position, identity
//! ```

use trunkline_jetstream::backup::nats_files::take_array;
use trunkline_jetstream::portable::SourcePositions;
use trunkline_log::Sequence;
use trunkline_protocols::protocol::headers;

const VERSION: u8 = 1;

/// Any publisher can set the header, so it adds no further keys from this many on.
const KEYS_MAX: usize = 1 << 16;

/// The positions, and the first message whose header may change them. `None` if the file is
/// damaged, or has another version.
pub fn read(mut file: &[u8]) -> Option<(SourcePositions, Sequence)> {
    let [VERSION] = take_array(&mut file)? else {
        return None;
    };
    let count = u64::from_le_bytes(take_array(&mut file)?);
    let next = u64::from_le_bytes(take_array(&mut file)?);
    let mut positions = SourcePositions::default();
    positions.add_run(file)?;
    (positions.0.len() as u64 == count).then_some((positions, next))
}

/// `last` is the last sequence of the stream.
pub fn write(positions: &SourcePositions, last: Sequence) -> Vec<u8> {
    let numbers = [positions.0.len() as u64, last + 1].map(u64::to_le_bytes);
    [&[VERSION], numbers.as_flattened(), &positions.to_run()].concat()
}

/// Takes in the headers of the next message.
pub fn follow(positions: &mut SourcePositions, block: &[u8]) -> Option<()> {
    let (_, value) = headers::iter(block).find(|(name, _)| *name == b"Nats-Stream-Source")?;
    let mut words = value.split(|byte| *byte == b' ');
    let origin = words.next()?;
    let position = words.next()?;
    let key = [origin, words.next()?, words.next()?].join(&b' ');
    let position = std::str::from_utf8(position).ok()?.parse().ok()?;
    let identity = words.nth(1).unwrap_or_default();
    if positions.0.len() < KEYS_MAX || positions.0.contains_key(&key) {
        positions.0.insert(key, (position, identity.to_vec()));
    }
    Some(())
}
