//! Message and byte counters. *Hot path.*

/// The messages and bytes that a connection has sent or received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub messages: u64,
    /// Headers and payload.
    pub bytes: u64,
}

impl Traffic {
    /// Counts one message of `size` bytes.
    #[inline]
    pub fn count(&mut self, size: usize) {
        self.messages += 1;
        self.bytes += size as u64;
    }

    /// Counts `count` messages of `size` bytes each.
    #[inline]
    pub fn count_many(&mut self, count: usize, size: usize) {
        self.messages += count as u64;
        self.bytes += (count * size) as u64;
    }

    /// Subtracts `count` messages of `size` bytes each.
    pub fn subtract(&mut self, count: usize, size: usize) {
        self.messages -= count as u64;
        self.bytes -= (count * size) as u64;
    }

    pub fn add(&mut self, other: Traffic) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}
