//! One direction of a link with a bandwidth and a delay.
//!
//! The bytes stay in the sender's socket until they have arrived. So a run does not rest while some
//! are under way, and they are lost with the connection.

use std::collections::VecDeque;
use std::time::Duration;
use trunkline::base::clock::MonoTime;

const PACKET_BYTES: usize = 1400;

#[derive(Clone, Debug)]
pub(crate) struct Narrow {
    bytes_per_second: u32,
    delay: Duration,
    /// When it has sent what it has been given.
    busy_until: MonoTime,
    /// When each packet arrives, and its bytes.
    under_way: VecDeque<(MonoTime, usize)>,
    /// Their sum.
    seen: usize,
}

/// Whether the links of a run are narrow. No seed of the short run has such links.
pub(crate) fn is_for(seed: u64) -> bool {
    seed % 8 == 7 && seed > 12
}

impl Narrow {
    pub(crate) fn new(bytes_per_second: u32, delay: Duration) -> Narrow {
        Narrow {
            bytes_per_second,
            delay,
            busy_until: MonoTime::ZERO,
            under_way: VecDeque::new(),
            seen: 0,
        }
    }

    /// The same link for a new connection.
    pub(crate) fn again(&self) -> Narrow {
        Narrow::new(self.bytes_per_second, self.delay)
    }

    /// Takes the bytes that have arrived out of the sender's socket.
    pub(crate) fn carry(&mut self, socket: &mut Vec<u8>, now: MonoTime) -> Vec<u8> {
        if socket.len() < self.seen {
            // The sender has closed it.
            *self = self.again();
        }
        while self.seen < socket.len() {
            let bytes = (socket.len() - self.seen).min(PACKET_BYTES);
            let takes = Duration::from_secs(bytes as u64) / self.bytes_per_second;
            self.busy_until = self.busy_until.max(now).after(takes);
            let arrival = self.busy_until.after(self.delay);
            self.under_way.push_back((arrival, bytes));
            self.seen += bytes;
        }
        let mut arrived = 0;
        while self.next_arrival() <= now
            && let Some((_, bytes)) = self.under_way.pop_front()
        {
            arrived += bytes;
        }
        self.seen -= arrived;
        socket.drain(..arrived).collect()
    }

    pub(crate) fn next_arrival(&self) -> MonoTime {
        self.under_way
            .front()
            .map_or(MonoTime::NEVER, |(at, _)| *at)
    }
}
