//! Encodes the user data of submissions, and turns completions into events. *Hot path.*
#![allow(unsafe_code)]

use crate::driver::Event;
use crate::driver::buffers::Buffers;
use io_uring::cqueue;
use rustix::io::Errno;
use std::os::fd::{FromRawFd, OwnedFd};
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_protocols::wire::listener::ListenerId;

#[derive(Clone, Copy)]
pub(super) enum RingOperation {
    Accept = 1,
    Receive = 2,
    Send = 3,
    Writable = 4,
    Cancel = 5,
    Doorbell = 6,
    Write = 7,
}

/// Packs the operation (4 bits), slot (28 bits) and generation (32 bits). The completion returns
/// the same value.
pub(super) fn user_data(kind: RingOperation, id: ConnectionId) -> u64 {
    let slot = id.slot.0;
    assert!(slot < 1 << 28, "connections are limited far below 2^28");
    (kind as u64) << 60 | u64::from(slot) << 32 | u64::from(id.generation)
}

/// Converts a completion into an event. Returns `None` for the completion of a cancellation.
pub(super) fn to_event(buffers: &Buffers, entry: &cqueue::Entry) -> Option<Event> {
    let data = entry.user_data();
    let slot = Slot((data >> 32) as u32 & ((1 << 28) - 1));
    #[allow(clippy::cast_possible_truncation, reason = "the low half is wanted")]
    let id = ConnectionId {
        slot,
        generation: data as u32,
    };

    let is_last = !cqueue::more(entry.flags());
    let result =
        usize::try_from(entry.result()).map_err(|_| Errno::from_raw_os_error(-entry.result()));

    Some(match data >> 60 {
        kind if kind == RingOperation::Receive as u64 => {
            match (result, cqueue::buffer_select(entry.flags())) {
                (Ok(len), Some(buffer)) if len > 0 => Event::Received {
                    id,
                    bytes: buffers.claim(buffer, len),
                    is_last,
                },
                (Ok(_), _) => Event::ReceiveEnded { id, error: None },
                (Err(error), _) => Event::ReceiveEnded {
                    id,
                    error: Some(error),
                },
            }
        }
        kind if kind == RingOperation::Send as u64 => Event::Sent { id, result },
        kind if kind == RingOperation::Writable as u64 => Event::Writable { id },
        kind if kind == RingOperation::Write as u64 => Event::Written { result },
        kind if kind == RingOperation::Doorbell as u64 => Event::Doorbell { is_last },
        kind if kind == RingOperation::Accept as u64 => {
            // For an accept, the slot field holds the listener's ID.
            let listener = ListenerId(u8::try_from(slot.0).ok()?);
            let result = result.map(|_| {
                // SAFETY: the kernel has just opened this descriptor, and no other code knows it.
                unsafe { OwnedFd::from_raw_fd(entry.result()) }
            });
            Event::Accepted {
                listener,
                result,
                is_last,
            }
        }
        _ => return None,
    })
}
