//! Per-message compression (RFC 7692), without context takeover.
//!
//! Since no state carries over between messages, one codec serves all connections of a shard. A
//! connection holds an inflater only while it is in the middle of a message. The codec allocates
//! nothing before the first compressed message.
//!
//! Deflating one byte costs as much as delivering a small message, and each subscriber needs its
//! own compressed copy. The codec therefore has a budget for each turn (one pass of the shard's
//! event loop).
//!
//! The budget is about 128 KiB, and further messages are sent uncompressed. A client's message may
//! inflate to 16 KiB before login, and to `max_payload` afterwards.

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};
use trunkline_base::budget::{Budget, cost};

/// The trailer of every compressed message, which is omitted on the wire.
const DEFLATE_TRAILER: &[u8] = &[0, 0, 0xff, 0xff];
/// The chunk size of inflated output.
const CHUNK_BYTES: usize = 32 * 1024;
/// The deflate budget per turn: 128 KiB, or about 200 small messages.
const DEFLATE_STEPS: u32 = 256 * 1024;

#[derive(Debug, Default)]
pub struct Codec {
    deflater: Option<Compress>,
    /// The deflate budget. Inflating is charged to the session instead.
    budget: Budget,
    spare_inflater: Option<Box<Decompress>>,
    chunk: Vec<u8>,
    /// A reusable empty buffer for assembling frames.
    spare: Vec<u8>,
}

/// Maximum capacity of a buffer that is kept for reuse.
const SPARE_BYTES_MAX: usize = 256 * 1024;

/// Why a message cannot be inflated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InflateError {
    Corrupt,
    TooLong,
}

/// The state of a partially received compressed message. Takes about 45 KiB, whatever the message's
/// length.
#[derive(Debug)]
pub struct InflateState {
    inflater: Box<Decompress>,
    /// A sender may end the deflate stream within a message. Any bytes after that are ignored.
    has_ended: bool,
}

impl Codec {
    /// Grants the budget of a new turn.
    pub fn start_turn(&mut self) {
        self.budget = Budget::with_steps(DEFLATE_STEPS);
    }

    /// Whether the budget of this turn allows another [`Codec::deflate`].
    #[inline]
    pub fn may_deflate(&self) -> bool {
        !self.budget.is_spent()
    }

    /// Returns an empty buffer, to be returned with [`Codec::return_buffer`].
    pub fn take_buffer(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.spare)
    }

    pub fn return_buffer(&mut self, mut buffer: Vec<u8>) {
        if buffer.capacity() <= SPARE_BYTES_MAX {
            buffer.clear();
            self.spare = buffer;
        }
    }

    /// Appends the compressed `slices` to `out`.
    pub fn deflate<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
        // `false` selects raw deflate, without a zlib header.
        let deflater = self
            .deflater
            .get_or_insert_with(|| Compress::new(Compression::fast(), false));
        deflater.reset();

        self.budget.charge(cost::DEFLATION);
        for slice in slices {
            self.budget.charge(slice.len() * cost::DEFLATED_BYTE);
            deflate_some(deflater, slice, FlushCompress::None, out);
        }

        deflate_some(deflater, &[], FlushCompress::Sync, out);
        if out.ends_with(DEFLATE_TRAILER) {
            out.truncate(out.len() - DEFLATE_TRAILER.len());
        }
    }

    /// Begins to inflate a message.
    pub fn start_inflate(&mut self) -> InflateState {
        let spare = self.spare_inflater.take();
        let mut inflater = spare.unwrap_or_else(|| Box::new(Decompress::new(false)));
        inflater.reset(false);
        InflateState {
            inflater,
            has_ended: false,
        }
    }

    /// Inflates the next `part` of a message, and passes the output to `on_output` in chunks.
    ///
    /// # Errors
    /// If the message is corrupt, or inflates to more than `inflated_max` bytes. Some chunks may
    /// already have been passed.
    pub fn inflate_part(
        &mut self,
        message: &mut InflateState,
        mut part: &[u8],
        inflated_max: usize,
        mut on_output: impl FnMut(&mut [u8]),
    ) -> Result<(), InflateError> {
        let inflater = &mut message.inflater;
        let delta = |before: u64, after: u64| usize::try_from(after - before).unwrap_or(0);
        self.chunk.resize(CHUNK_BYTES, 0);

        while !message.has_ended {
            let read = inflater.total_in();
            let written = inflater.total_out();
            let status = inflater.decompress(part, &mut self.chunk, FlushDecompress::None);
            message.has_ended = status.map_err(|_| InflateError::Corrupt)? == Status::StreamEnd;
            if inflater.total_out() > inflated_max as u64 {
                return Err(InflateError::TooLong);
            }

            let read = delta(read, inflater.total_in());
            let written = delta(written, inflater.total_out());
            on_output(&mut self.chunk[..written]);
            part = &part[read..];

            if part.is_empty() && written < CHUNK_BYTES {
                break;
            }
            if read == 0 && written == 0 && !message.has_ended {
                return Err(InflateError::Corrupt);
            }
        }
        Ok(())
    }

    /// Ends a message after its last part.
    ///
    /// # Errors
    /// As for [`Codec::inflate_part`].
    pub fn finish_inflate(
        &mut self,
        mut message: InflateState,
        max: usize,
        on_output: impl FnMut(&mut [u8]),
    ) -> Result<(), InflateError> {
        let inflated = self.inflate_part(&mut message, DEFLATE_TRAILER, max, on_output);
        self.spare_inflater = Some(message.inflater);
        inflated
    }

    /// Inflates a whole message at once. Only for client programs. A shard must not call it,
    /// because it can take too long.
    ///
    /// # Errors
    /// As for [`Codec::inflate_part`].
    pub fn inflate(
        &mut self,
        message: &[u8],
        max: usize,
        mut on_output: impl FnMut(&mut [u8]),
    ) -> Result<(), InflateError> {
        let mut inflation = self.start_inflate();
        self.inflate_part(&mut inflation, message, max, &mut on_output)?;
        self.finish_inflate(inflation, max, on_output)
    }
}

fn deflate_some(deflater: &mut Compress, bytes: &[u8], flush: FlushCompress, out: &mut Vec<u8>) {
    let mut remaining = bytes;
    loop {
        out.reserve(remaining.len() / 2 + 64);
        let read = deflater.total_in();
        let spare_capacity = out.capacity() - out.len();
        let len_before = out.len();
        if deflater.compress_vec(remaining, out, flush).is_err() {
            unreachable!("bytes can be compressed at any time");
        }
        let read = usize::try_from(deflater.total_in() - read).unwrap_or(0);
        remaining = &remaining[read..];
        if remaining.is_empty() && out.len() - len_before < spare_capacity {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn inflated(codec: &mut Codec, message: &[u8], max: usize) -> Result<Vec<u8>, InflateError> {
        let mut plain = Vec::new();
        codec.inflate(message, max, |chunk| plain.extend_from_slice(chunk))?;
        Ok(plain)
    }

    proptest! {
        #[test]
        fn expensive_messages_survive(
            parts in prop::collection::vec(prop::collection::vec(0..4_u8, 0..90_000), 0..4),
        ) {
            let mut codec = Codec::default();
            let plain = parts.concat();
            for _ in 0..2 {
                let mut message = Vec::new();
                codec.deflate(parts.iter().map(Vec::as_slice), &mut message);
                let read = inflated(&mut codec, &message, plain.len());
                prop_assert_eq!(read.as_ref(), Ok(&plain));
            }
        }

        #[test]
        fn any_bytes_end(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = inflated(&mut Codec::default(), &bytes, 100_000);
        }
    }

    #[test]
    fn a_bomb_ends_at_the_limit() {
        let mut codec = Codec::default();
        let mut message = Vec::new();
        codec.deflate(std::iter::once(&vec![0; 10_000_000][..]), &mut message);
        assert!(message.len() < 100_000);
        let mut len = 0;
        let read = codec.inflate(&message, 1_000_000, |chunk| len += chunk.len());
        assert_eq!(read, Err(InflateError::TooLong));
        assert!(len <= 1_000_000);
        assert_eq!(
            inflated(&mut codec, &message, 10_000_000).map(|all| all.len()),
            Ok(10_000_000)
        );
    }
}
