//! Queries the state of a TCP connection's send queue. *Once per link ping, while a send is
//! blocked, while a server of a JetStream cluster is silent, and for monitoring.*
//!
//! Why `unsafe`: rustix does not support `TCP_INFO`. The kernel only writes into a byte array whose
//! length it is given.
#![allow(unsafe_code)]

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;
use trunkline_shards::session::route::SendQueue;

/// The offsets of `tcpi_bytes_acked` and `tcpi_notsent_bytes` in `struct tcp_info`, present since
/// Linux 4.6.
const ACKED_OFFSET: usize = 120;
const UNSENT_OFFSET: usize = 144;
/// The offsets of `tcpi_retransmits` and `tcpi_probes`, which count the timeouts and probes since
/// the last response.
const RETRANSMITS_OFFSET: usize = 2;
const PROBES_OFFSET: usize = 3;
/// The offsets of `tcpi_last_data_recv` and `tcpi_last_ack_recv`, which are in milliseconds.
const LAST_DATA_OFFSET: usize = 52;
const LAST_ACK_OFFSET: usize = 56;
/// The offset of `tcpi_snd_wnd`, present since Linux 5.4.
const WINDOW_OFFSET: usize = 228;
const INFO_BYTES: usize = WINDOW_OFFSET + 4;
/// The probe count at which a peer with an open window is considered unresponsive. With an open
/// window, the kernel counts as probes the packets that it could not send.
const MIN_PROBES: u8 = 2;
/// The same for a closed window. It is higher, because the peer's kernel rate-limits its responses
/// to probes, and may skip one while the next is in flight.
const MIN_ZERO_WINDOW_PROBES: u8 = 3;

/// Queries the socket's `TCP_INFO`. Returns `None` if the kernel does not report the values.
pub(super) fn query(socket: BorrowedFd<'_>) -> Option<SendQueue> {
    let mut info = [0_u8; INFO_BYTES];
    let mut len = libc::socklen_t::try_from(INFO_BYTES).ok()?;
    // SAFETY: the kernel writes at most `len` bytes to `info`, which has that size.
    let status = unsafe {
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
        .filter(|_| status == 0)?;
    parse_tcp_info(written)
}

fn parse_tcp_info(info: &[u8]) -> Option<SendQueue> {
    let read_u32 = |offset: usize| Some(u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    let retransmits = *info.get(RETRANSMITS_OFFSET)?;
    let probes = *info.get(PROBES_OFFSET)?;
    let is_unacked = match read_u32(WINDOW_OFFSET) {
        // Ignore retransmits: a receiver with a closed window drops them, and responds less and
        // less often.
        Some(0) => probes >= MIN_ZERO_WINDOW_PROBES,
        _ => retransmits > 0 || probes >= MIN_PROBES,
    };
    Some(SendQueue {
        acked: u64::from_ne_bytes(*info.get(ACKED_OFFSET..)?.first_chunk()?),
        unsent: read_u32(UNSENT_OFFSET)?,
        silence: Duration::from_millis(
            read_u32(LAST_DATA_OFFSET)?
                .min(read_u32(LAST_ACK_OFFSET)?)
                .into(),
        ),
        is_unacked,
    })
}
