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
    clients_max: usize,
    /// The next slot to scan for clients. `None` once the scan is complete.
    list_from: Option<u32>,
    /// Clients with their slots, the newest first.
    listed: BinaryHeap<(ClientNumber, Slot)>,
}

impl Surplus {
    /// Returns `None` if there are no more than `clients_max` clients.
    pub(super) fn new(clients_max: usize, sessions: &Sessions) -> Option<Surplus> {
        let is_surplus = sessions.client_count() > clients_max;
        is_surplus.then(|| Surplus {
            clients_max,
            list_from: Some(0),
            listed: BinaryHeap::new(),
        })
    }

    /// Scans some more slots or, once the scan is complete, closes the newest client. Returns
    /// whether there is more to do.
    pub(super) fn go_on(&mut self, sessions: &mut Sessions) -> bool {
        if let Some(from) = self.list_from {
            let listed = &mut self.listed;
            self.list_from = sessions.for_some(from, |sessions, id| {
                if let Some(client) = sessions.slots.client(id) {
                    listed.push((client.number(), id.slot));
                }
                true
            });
            return true;
        }
        if sessions.client_count() <= self.clients_max {
            return false;
        }
        // Clients that connected after the scan were admitted under the new limit, and may stay.
        let Some((number, slot)) = self.listed.pop() else {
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
            let line = client.line(text);
            self.log
                .add_rate_limited(self.now, Level::Error, text, line);
        }
        self.close(id, CloseReason::MaximumConnectionsExceeded);
    }
}
