//! Closes the clients that exceed a lowered connection limit, newest first, as a background job.
//! *Off the hot path.*

use super::sessions::Sessions;
use crate::session::close::CloseReason;
use std::collections::BinaryHeap;
use trunkline_base::ids::{ClientNumber, ConnectionId, Slot};
use trunkline_base::log::Level;

#[derive(Debug)]
pub(super) struct Surplus {
    /// How many clients may stay.
    max_clients: usize,
    /// The next slot to scan for clients. `None` once the scan is complete.
    scan_cursor: Option<u32>,
    /// Clients with their slots, the newest first.
    candidates: BinaryHeap<(ClientNumber, Slot)>,
}

impl Surplus {
    /// Returns `None` if there are no more than `max_clients` clients.
    pub(super) fn new(max_clients: usize, sessions: &Sessions) -> Option<Surplus> {
        let is_over_limit = sessions.client_count() > max_clients;
        is_over_limit.then(|| Surplus {
            max_clients,
            scan_cursor: Some(0),
            candidates: BinaryHeap::new(),
        })
    }

    /// Scans some more slots or, once the scan is complete, closes the newest client. Returns
    /// whether there is more to do.
    pub(super) fn run_slice(&mut self, sessions: &mut Sessions) -> bool {
        if let Some(from) = self.scan_cursor {
            let candidates = &mut self.candidates;
            self.scan_cursor = sessions.visit_slots(from, |sessions, id| {
                if let Some(client) = sessions.slots.client(id) {
                    candidates.push((client.number(), id.slot));
                }
                true
            });
            return true;
        }
        if sessions.client_count() <= self.max_clients {
            return false;
        }
        // Clients that connected after the scan were admitted under the new limit, and may stay.
        let Some((number, slot)) = self.candidates.pop() else {
            return false;
        };
        let client = sessions.slots.client_in(slot);
        // The slot may have been reused since the scan.
        if let Some(client) = client.filter(|client| client.number() == number) {
            let id = client.id();
            sessions.close_over_connection_limit(id);
        }
        true
    }
}

impl Sessions {
    /// Closes a client because the connection limit is exceeded.
    pub(super) fn close_over_connection_limit(&mut self, id: ConnectionId) {
        if let Some(client) = self.slots.client(id) {
            let text = "maximum connections exceeded";
            let line = client.log_line(text);
            self.log
                .add_rate_limited(self.now, Level::Error, text, line);
        }
        self.close(id, CloseReason::MaximumConnectionsExceeded);
    }
}
