//! Tracks the clients that feed a queue while it is too long. *Off the hot path.*
//!
//! A client is paused only after it has added a significant amount. So one client's flood does not
//! pause a client that waits for each response. A pause would also delay all other traffic of that
//! client.

use crate::lanes::{Origin, Sender};
use std::collections::{BTreeMap, VecDeque};

/// Bytes that a client may add before it is paused.
const ALLOWANCE_BYTES: usize = 16 << 10;

/// The clients that have fed a queue since it became too long.
#[derive(Debug, Default)]
pub struct Feeders {
    bytes_by_sender: BTreeMap<Sender, usize>,
    /// The clients over their allowance, in the order in which they exceeded it.
    paused: VecDeque<Sender>,
}

impl Feeders {
    /// Counts bytes from a publisher. Returns whether it must pause. Only clients are paused,
    /// because a link or stream carries the messages of many publishers.
    pub fn add(&mut self, sender: Sender, bytes: usize) -> bool {
        if sender.origin() != Origin::Client {
            return false;
        }

        let added = self.bytes_by_sender.entry(sender).or_default();
        let was_paused = *added > ALLOWANCE_BYTES;
        *added += bytes;
        let must_pause = *added > ALLOWANCE_BYTES;
        if must_pause && !was_paused {
            self.paused.push_back(sender);
        }
        must_pause
    }

    pub fn paused(&self) -> impl Iterator<Item = Sender> {
        self.paused.iter().copied()
    }

    pub fn is_empty(&self) -> bool {
        self.bytes_by_sender.is_empty()
    }

    /// Resumes the longest-paused clients, until they are expected to send `bytes` in total.
    /// Clients that were not paused get a new allowance.
    pub fn release(&mut self, bytes: usize, mut resume: impl FnMut(Sender)) {
        let mut expected_bytes = 0;
        while expected_bytes < bytes
            && let Some(sender) = self.paused.pop_front()
        {
            expected_bytes += self
                .bytes_by_sender
                .remove(&sender)
                .expect("a paused client has a byte count");
            resume(sender);
        }

        self.bytes_by_sender
            .retain(|_, added| *added > ALLOWANCE_BYTES);
    }

    /// Resumes all clients.
    #[inline]
    pub fn release_all(&mut self, resume: impl FnMut(Sender)) {
        if !self.is_empty() {
            self.release(usize::MAX, resume);
        }
    }
}
