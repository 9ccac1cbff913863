//! The *carry* buffer, which holds the input that a session cannot handle yet: a partial operation,
//! or everything received during a pause. *Hot path: [`ingest`].*
//!
//! Invariants
//! - An open session buffers at most one partial operation.
//! - Once the router's budget is exhausted, no operation starts, except the first of a call. The
//!   caller resubmits the unconsumed bytes.

use super::close::CloseReason;
use super::role::{Context, Handled};
use bytes::Bytes;
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_protocols::protocol::parser;

/// Maximum capacity that is reserved up front. Beyond it, the buffer grows as data arrives.
const MAX_RESERVE_BYTES: usize = 256 * 1024;
/// Maximum capacity that an empty buffer retains.
const MAX_IDLE_CAPACITY: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Carry {
    bytes: Vec<u8>,
    /// The length of the partial operation, as far as it is known.
    needed_len: usize,
}

/// A session whose peer sends operations of the client protocol.
pub(super) trait Ingest {
    fn carry(&mut self) -> &mut Carry;

    /// Whether operations may be handled now.
    fn is_open(&self) -> bool;

    /// Handles the complete operations at the start of `bytes`, and returns the number of bytes
    /// consumed. `shared` is `bytes` as a shared buffer, if there is one.
    fn handle_operations(
        &mut self,
        bytes: &[u8],
        shared: Option<&Bytes>,
        context: &mut Context<'_>,
    ) -> Result<usize, CloseReason>;

    /// Buffers bytes that arrive while the session is not open.
    fn buffer_while_paused(&mut self, bytes: &[u8], _context: &mut Context<'_>) -> Handled {
        self.carry().buffer_all(bytes);
        Ok(())
    }
}

/// Consumes input from the peer. Returns the number of bytes consumed, like [`Role::receive`].
///
/// [`Role::receive`]: super::role::Role::receive
pub(super) fn ingest(
    session: &mut impl Ingest,
    mut bytes: &[u8],
    context: &mut Context<'_>,
) -> Result<usize, CloseReason> {
    let len = bytes.len();

    // First complete the partial operation of the previous call.
    while !session.carry().is_empty() && !bytes.is_empty() && session.is_open() {
        bytes = complete_carried(session, bytes, context)?;
        if session.carry().is_empty() && context.router.is_spent() {
            return Ok(len - bytes.len());
        }
    }

    if !session.is_open() {
        session.buffer_while_paused(bytes, context)?;
        return Ok(len);
    }

    let already_consumed = len - bytes.len();
    Ok(already_consumed + handle_and_buffer(session, bytes, context)?)
}

/// Handles the input buffered during a pause. Returns whether the budget sufficed for all of it.
pub(super) fn ingest_buffered(
    session: &mut impl Ingest,
    context: &mut Context<'_>,
) -> Result<bool, CloseReason> {
    let Carry { mut bytes, .. } = std::mem::take(session.carry());
    let consumed = handle_and_buffer(session, &bytes, context)?;

    let is_drained = consumed == bytes.len();
    if !is_drained {
        bytes.drain(..consumed);
        session.carry().bytes = bytes;
    }
    Ok(is_drained)
}

/// Appends the bytes that belong to the partial operation, and handles it if it is now complete.
/// Returns the remaining bytes.
fn complete_carried<'b>(
    session: &mut impl Ingest,
    bytes: &'b [u8],
    context: &mut Context<'_>,
) -> Result<&'b [u8], CloseReason> {
    let (rest, may_be_complete) = session.carry().append_partial(bytes);
    if !may_be_complete {
        return Ok(rest);
    }

    let Carry { bytes: carried, .. } = std::mem::take(session.carry());
    if carried.len() >= SHARED_TAIL_BYTES {
        // The operation already has its own buffer, which subscribers can share.
        let carried = Bytes::from(carried);
        let consumed = session.handle_operations(&carried, Some(&carried), context)?;
        buffer_partial(session, &carried[consumed..]);
    } else {
        let consumed = session.handle_operations(&carried, None, context)?;
        let is_open = session.is_open();
        session.carry().restore(carried, consumed, is_open);
    }
    Ok(rest)
}

/// Handles the complete operations in `bytes`, and buffers the rest. Returns the number of bytes
/// consumed, which is all of them unless the budget is exhausted.
fn handle_and_buffer(
    session: &mut impl Ingest,
    bytes: &[u8],
    context: &mut Context<'_>,
) -> Result<usize, CloseReason> {
    let consumed = session.handle_operations(bytes, None, context)?;
    if consumed == bytes.len() {
        session.carry().shrink_if_empty();
        return Ok(consumed);
    }

    // The caller resubmits what was left only for lack of budget.
    if consumed > 0 && context.router.is_spent() && session.is_open() {
        return Ok(consumed);
    }

    buffer_partial(session, &bytes[consumed..]);
    Ok(bytes.len())
}

fn buffer_partial(session: &mut impl Ingest, rest: &[u8]) {
    let is_open = session.is_open();
    session.carry().buffer_partial(rest, is_open);
}

impl Carry {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(self).bytes
    }

    /// Records that the next operation is incomplete, and is worth reparsing once it has this many
    /// bytes.
    pub(super) fn set_needed_len(&mut self, bytes: usize) {
        self.needed_len = bytes;
    }

    /// Buffers bytes that arrive while the session is not open.
    pub(super) fn buffer_all(&mut self, bytes: &[u8]) {
        // Thousands of publishers may be throttled at once, and growing by doubling would waste a
        // third of the memory.
        if self.bytes.len() < MAX_RESERVE_BYTES && bytes.len() > MAX_IDLE_CAPACITY {
            self.bytes.reserve_exact(bytes.len());
        }
        self.bytes.extend_from_slice(bytes);
    }

    /// Appends the bytes that belong to the partial operation. Returns the rest, and whether the
    /// operation may now be complete.
    fn append_partial<'b>(&mut self, bytes: &'b [u8]) -> (&'b [u8], bool) {
        let missing = self.needed_len.saturating_sub(self.bytes.len());
        // If the operation's length is not known yet, take bytes up to the next line feed.
        let len = if missing > 1 {
            missing.min(bytes.len())
        } else {
            memchr::memchr(b'\n', bytes).map_or(bytes.len(), |newline| newline + 1)
        };

        if self.bytes.capacity() < self.needed_len && self.needed_len <= MAX_RESERVE_BYTES {
            self.bytes.reserve_exact(self.needed_len - self.bytes.len());
        }
        self.bytes.extend_from_slice(&bytes[..len]);

        // One byte before the end, the parser can already detect a missing CR after the payload.
        let may_be_complete = self.bytes.len() + 1 >= self.needed_len;
        (&bytes[len..], may_be_complete)
    }

    /// Buffers a partial operation, or all of `rest` if the session is not open.
    fn buffer_partial(&mut self, rest: &[u8], is_open: bool) {
        if rest.is_empty() {
            return;
        }

        // The parser requests more than one byte only if it has the whole control line.
        let has_line = self.needed_len > rest.len() + 1;
        let rest = if is_open && !has_line {
            parser::must_buffer(rest)
        } else {
            rest
        };

        if self.needed_len <= MAX_RESERVE_BYTES {
            self.bytes.reserve_exact(self.needed_len.max(rest.len()));
        }
        self.bytes.extend_from_slice(rest);
    }

    /// Frees the buffer if it is empty.
    #[inline]
    fn shrink_if_empty(&mut self) {
        if self.bytes.is_empty() && self.bytes.capacity() > 0 {
            self.bytes = Vec::new();
        }
    }

    /// Puts `carried` back as the buffer after `consumed` of its bytes were handled. Keeps any
    /// unhandled rest, or else a small allocation for reuse.
    #[inline(always)]
    fn restore(&mut self, carried: Vec<u8>, consumed: usize, is_open: bool) {
        if consumed < carried.len() {
            self.bytes = carried;
            self.bytes.drain(..consumed);
            if is_open {
                self.bytes.truncate(parser::must_buffer(&self.bytes).len());
            }
        } else if carried.capacity() <= MAX_IDLE_CAPACITY {
            self.bytes = carried;
            self.bytes.clear();
        }
    }
}
