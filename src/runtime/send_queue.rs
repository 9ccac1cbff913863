//! Queries the state of a TCP connection's send queue. *Once per link ping, while a send is
//! blocked, and while a server of a JetStream cluster is silent.*
//!
//! Why `unsafe`: rustix does not support `TCP_INFO`. The kernel only writes into a byte array whose
//! length it is given.
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;
use trunkline_shards::session::route::SendQueue;

/// The offsets of `tcpi_bytes_acked` and `tcpi_notsent_bytes` in `struct tcp_info`, present since
/// Linux 4.6.
const ACKED_AT: usize = 120;
const UNSENT_AT: usize = 144;
/// The offsets of `tcpi_retransmits` and `tcpi_probes`, which count the timeouts and probes since
/// the last response.
const RETRANSMITS_AT: usize = 2;
const PROBES_AT: usize = 3;
/// The offsets of `tcpi_last_data_recv` and `tcpi_last_ack_recv`, which are in milliseconds.
const LAST_DATA_AT: usize = 52;
const LAST_ACK_AT: usize = 56;
/// The offset of `tcpi_snd_wnd`, present since Linux 5.4.
const WINDOW_AT: usize = 228;
const INFO_BYTES: usize = WINDOW_AT + 4;
/// The probe count at which a peer with an open window is considered unresponsive. With an open
/// window, the kernel counts as probes the packets that it could not send.
const PROBES_MIN: u8 = 2;
/// The same for a closed window. It is higher, because the peer's kernel rate-limits its responses
/// to probes, and may skip one while the next is in flight.
const PROBES_OF_CLOSED_WINDOW_MIN: u8 = 3;

/// Queries the socket's `TCP_INFO`. Returns `None` if the kernel does not report the values.
pub(super) fn of(socket: BorrowedFd<'_>) -> Option<SendQueue> {
    let mut info = [0_u8; INFO_BYTES];
    let mut len = libc::socklen_t::try_from(INFO_BYTES).ok()?;
    // SAFETY: the kernel writes at most `len` bytes to `info`, which has that size.
    let got = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    let written = info
        .get(..usize::try_from(len).ok()?)
        .filter(|_| got == 0)?;
    read(written)
}

fn read(info: &[u8]) -> Option<SendQueue> {
    let number = |at: usize| Some(u32::from_ne_bytes(*info.get(at..)?.first_chunk()?));
    let retransmits = *info.get(RETRANSMITS_AT)?;
    let probes = *info.get(PROBES_AT)?;
    let is_unanswered = match number(WINDOW_AT) {
        // Ignore retransmits: a receiver with a closed window drops them, and responds less and
        // less often.
        Some(0) => probes >= PROBES_OF_CLOSED_WINDOW_MIN,
        _ => retransmits > 0 || probes >= PROBES_MIN,
    };
    Some(SendQueue {
        acked: u64::from_ne_bytes(*info.get(ACKED_AT..)?.first_chunk()?),
        unsent: number(UNSENT_AT)?,
        silence: Duration::from_millis(number(LAST_DATA_AT)?.min(number(LAST_ACK_AT)?).into()),
        is_unanswered,
    })
}
