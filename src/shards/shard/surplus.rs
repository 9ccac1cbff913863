//! Closes the clients that exceed a lowered connection limit, newest first, as a background job.
//! *Off the hot path.*

use super::common::Common;
use super::connections::Connections;
use std::collections::BinaryHeap;
use trunkline_base::ids::{ClientNumber, Slot};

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
    pub(super) fn new(max_clients: usize, connections: &Connections) -> Option<Surplus> {
        let is_over_limit = connections.client_count() > max_clients;
        is_over_limit.then(|| Surplus {
            max_clients,
            scan_cursor: Some(0),
            candidates: BinaryHeap::new(),
        })
    }

    /// Scans some more slots or, once the scan is complete, closes the newest client. Returns
    /// whether there is more to do.
    pub(super) fn run_slice(&mut self, common: &mut Common, connections: &mut Connections) -> bool {
        if let Some(from) = self.scan_cursor {
            self.scan_cursor = connections.visit_slots(common, from, |connections, _, id| {
                if let Some(client) = connections.sessions.client(id) {
                    self.candidates.push((client.number(), id.slot));
                }
                true
            });
            return true;
        }

        if connections.client_count() <= self.max_clients {
            return false;
        }
        // Clients that connected after the scan were admitted under the new limit, and may stay.
        let Some((number, slot)) = self.candidates.pop() else {
            return false;
        };

        // The slot may have been reused since the scan.
        if let Some(client) = connections.sessions.client_in(slot)
            && client.number() == number
        {
            connections.close_over_limit(common, client.id());
        }
        true
    }
}
