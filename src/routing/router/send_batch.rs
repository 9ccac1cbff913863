//! The bytes of one send: a copied buffer, with shared tails spliced in. A *tail* is a message's
//! wire bytes after the subject. *Hot path.*

use bytes::Bytes;
use trunkline_base::limits::{BATCH_BYTES, BATCH_SPLICES};

/// The data of one send. The runtime owns it until the kernel has accepted the last byte.
#[derive(Debug, Default)]
pub struct SendBatch {
    copied: Vec<u8>,
    splices: Vec<Splice>,
    spliced_bytes: usize,
    /// Whether the batch must be sent unchanged and never enter a lossy backlog (one that drops
    /// messages), because the batch may start or end in the middle of a message.
    pub(super) is_fixed: bool,
}

#[derive(Debug)]
struct Splice {
    /// The offset in `copied` at which the tail is inserted.
    offset: usize,
    tail: Bytes,
    /// Whether the tail points into a receive buffer.
    is_borrowed: bool,
}

impl SendBatch {
    /// Sets the buffer of a new batch.
    pub(super) fn set_buffer(&mut self, buffer: Vec<u8>) {
        debug_assert!(self.is_empty() && buffer.is_empty());
        self.copied = buffer;
    }

    pub(super) fn into_buffer(mut self) -> Vec<u8> {
        self.copied.clear();
        self.copied
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.copied.len() + self.spliced_bytes
    }

    /// The total size of the shared tails.
    #[inline]
    pub fn spliced_bytes(&self) -> usize {
        self.spliced_bytes
    }

    /// The address of the last tail, which is equal for batches that share it.
    pub(super) fn last_tail_address(&self) -> Option<usize> {
        Some(self.splices.last()?.tail.as_ptr().addr())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.len() >= BATCH_BYTES || self.splices.len() >= BATCH_SPLICES
    }

    /// The number of items of `bytes` each that will fill the batch. It must not be full yet.
    pub(super) fn items_to_fill(&self, bytes: usize) -> usize {
        (BATCH_BYTES - self.len()).div_ceil(bytes)
    }

    pub(super) fn has_no_buffer(&self) -> bool {
        self.copied.capacity() == 0
    }

    /// The buffer for copied bytes.
    #[inline]
    pub(super) fn buffer_mut(&mut self) -> &mut Vec<u8> {
        &mut self.copied
    }

    /// Reserves space for `bytes` more copied bytes. Capacities are powers of two, so that later
    /// batches can reuse freed buffers and memory does not fragment.
    pub(super) fn reserve(&mut self, bytes: usize) {
        let len = self.copied.len();
        if self.copied.capacity() - len < bytes {
            let capacity = (len + bytes).next_power_of_two();
            self.copied.reserve_exact(capacity - len);
        }
    }

    pub(super) fn splice(&mut self, tail: Bytes) {
        self.insert(tail, false);
    }

    /// Appends a tail that is in a receive buffer. [`SendBatch::copy_borrowed`] must follow if the
    /// batch is not sent in this pass of the shard's event loop.
    pub(super) fn borrow(&mut self, tail: Bytes) {
        self.insert(tail, true);
    }

    fn insert(&mut self, tail: Bytes, is_borrowed: bool) {
        self.spliced_bytes += tail.len();
        self.splices.push(Splice {
            offset: self.copied.len(),
            tail,
            is_borrowed,
        });
    }

    /// Copies borrowed tails, which releases their receive buffers.
    pub fn copy_borrowed(&mut self) {
        for splice in &mut self.splices {
            if std::mem::take(&mut splice.is_borrowed) {
                splice.tail = Bytes::copy_from_slice(&splice.tail);
            }
        }
    }

    /// Releases shared tails and receive buffers, once only the batch's length is still needed.
    pub fn release_tails(&mut self) {
        self.splices.clear();
    }

    /// The bytes in order, without the first `skip`. No slice is empty.
    pub fn slices(&self, mut skip: usize) -> impl Iterator<Item = &[u8]> {
        // The splices cut `copied` into pieces. Each piece but the last is followed by a tail.
        let offsets = self.splices.iter().map(|splice| splice.offset);
        let starts = std::iter::once(0).chain(offsets.clone());
        let ends = offsets.chain([self.copied.len()]);
        let copied = starts
            .zip(ends)
            .map(|(start, end)| &self.copied[start..end]);
        let tails = self.splices.iter().map(|splice| &*splice.tail);

        copied
            .zip(tails.chain([&b""[..]]))
            .flat_map(|(copied, tail)| [copied, tail])
            .filter_map(move |slice| {
                let remaining = slice.get(skip..);
                skip = skip.saturating_sub(slice.len());
                remaining.filter(|remaining| !remaining.is_empty())
            })
    }

    /// A copy of the bytes, in batches of [`BATCH_BYTES`].
    pub(super) fn chunks(&self) -> Vec<SendBatch> {
        let mut chunks = Vec::new();
        let mut chunk = SendBatch::default();
        for mut slice in self.slices(0) {
            while !slice.is_empty() {
                if chunk.is_full() {
                    chunks.push(std::mem::take(&mut chunk));
                }
                let (first, rest) = slice.split_at(slice.len().min(chunk.items_to_fill(1)));
                chunk.copied.extend_from_slice(first);
                slice = rest;
            }
        }
        chunks.push(chunk);
        chunks
    }

    /// The whole batch as one slice, if it has no shared tail.
    pub fn as_contiguous(&self) -> Option<&[u8]> {
        self.splices.is_empty().then_some(self.copied.as_slice())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Checks against a flat buffer, from every offset.
        #[test]
        fn slices_are_the_bytes_in_order(parts in prop::collection::vec((any::<bool>(), "[a-z]{0,9}"), 0..12)) {
            let mut batch = SendBatch::default();
            let mut flat = Vec::new();
            for (share, part) in parts {
                flat.extend_from_slice(part.as_bytes());
                if share {
                    batch.splice(Bytes::from(part.into_bytes()));
                } else {
                    batch.buffer_mut().extend_from_slice(part.as_bytes());
                }
            }
            prop_assert_eq!(batch.len(), flat.len());
            for skip in 0..=flat.len() {
                let slices: Vec<&[u8]> = batch.slices(skip).collect();
                prop_assert!(slices.iter().all(|slice| !slice.is_empty()));
                prop_assert_eq!(slices.concat(), &flat[skip..]);
            }
        }
    }
}
