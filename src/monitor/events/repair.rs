//! Finds the events that another server lacks, at a cost that follows their number. No I/O.
//!
//! A server *offers* the checksum of a range of its events. A server with a different checksum
//! *requests* that range. The first server then sends the events if they are few, and otherwise
//! offers the parts of the range. The exchange starts with one checksum of the whole history, and
//! keeps no state, so any message of it may be lost.

use super::table::{EventTable, Version};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use trunkline_base::cold::SortCold;

/// A requested range with at most this many events is sent, and not split.
const SENT_EVENTS_MAX: usize = 4;
const PARTS_PER_RANGE: usize = 16;

/// A range of events, with the checksum that the sender has for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRange {
    /// `None` for all events of all accounts.
    pub(super) account: Option<String>,
    first: Version,
    last: Version,
    /// 0 if the sender has no event in the range.
    checksum: u64,
}

fn checksum<'a>(versions: impl Iterator<Item = &'a Version>) -> u64 {
    versions.fold(0, |sum, version| {
        sum.wrapping_add(version.hash ^ version.nanos)
    })
}

impl EventTable {
    /// The offer that starts an exchange.
    pub fn first_offer(&self) -> EventRange {
        self.whole_range(None)
    }

    /// The request for an offered range. `None` if this server has the same events.
    pub(super) fn handle_offer(&self, offer: EventRange) -> Option<EventRange> {
        if offer.first > offer.last {
            return None;
        }
        let checksum = self.checksum_of(&offer);
        (checksum != offer.checksum).then_some(EventRange { checksum, ..offer })
    }

    /// Queues the events of a requested range for sending, or returns offers for its parts.
    pub(super) fn handle_request(&mut self, request: &EventRange) -> Vec<EventRange> {
        if request.first > request.last {
            return Vec::new();
        }
        let Some(account) = &request.account else {
            let accounts = self.accounts();
            return Vec::from_iter(accounts.map(|account| self.whole_range(Some(account))));
        };

        let mut events: Vec<_> = self
            .range(account, request.first..=request.last)
            .map(|(version, event)| (*version, Arc::clone(event)))
            .collect();
        if events.len() <= SENT_EVENTS_MAX || request.checksum == 0 {
            self.unsent.extend(events);
            return Vec::new();
        }

        events.sort_cold_by(|a, b| a.0.cmp(&b.0));
        let parts = events.chunks(events.len().div_ceil(PARTS_PER_RANGE));
        Vec::from_iter(parts.map(|part| EventRange {
            account: Some(account.clone()),
            first: part[0].0,
            last: part[part.len() - 1].0,
            checksum: checksum(part.iter().map(|(version, _)| version)),
        }))
    }

    fn whole_range(&self, account: Option<&str>) -> EventRange {
        let mut range = EventRange {
            account: account.map(str::to_owned),
            first: *Version::ALL.start(),
            last: *Version::ALL.end(),
            checksum: 0,
        };
        range.checksum = self.checksum_of(&range);
        range
    }

    fn checksum_of(&self, range: &EventRange) -> u64 {
        let versions = |account| {
            self.range(account, range.first..=range.last)
                .map(|(version, _)| version)
        };
        match &range.account {
            Some(account) => checksum(versions(account.as_str())),
            None => checksum(self.accounts().flat_map(versions)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_jetstream::history::{Action, Actor, Event};

    fn event(action: Action, number: u64) -> Event {
        // Many events share their time.
        let stream = format!("S{number}");
        Event {
            id: number.to_string(),
            ..Event::new(action, "A", &stream, number / 100)
        }
    }

    /// Runs an exchange. Returns the numbers of offers and of events that `from` has sent.
    fn repair(from: &mut EventTable, to: &mut EventTable) -> (usize, usize) {
        let mut offers = vec![from.first_offer()];
        let mut offer_count = 0;
        while let Some(offer) = offers.pop() {
            offer_count += 1;
            if let Some(request) = to.handle_offer(offer) {
                offers.extend(from.handle_request(&request));
            }
        }

        let sent = std::mem::take(&mut from.unsent);
        for event in sent.values() {
            to.merge(Event::clone(event), 0);
        }
        to.check_invariants();
        (offer_count, sent.len())
    }

    #[test]
    fn one_missed_event_costs_a_few_checksums() {
        let mut complete = EventTable::default();
        let mut incomplete = EventTable::default();
        for number in 0..3000 {
            complete.merge(event(Action::StreamCreated, number), 0);
            if number != 1234 {
                incomplete.merge(event(Action::StreamCreated, number), 0);
            }
        }

        let (offers, events) = repair(&mut complete, &mut incomplete);
        assert!(
            offers <= 50 && events <= SENT_EVENTS_MAX,
            "{offers} {events}"
        );
        assert_eq!(repair(&mut complete, &mut incomplete), (1, 0));
        assert_eq!(repair(&mut complete, &mut EventTable::default()), (2, 3000));
    }

    #[test]
    fn two_halves_of_a_deletion_converge() {
        let mut meta_leader = EventTable::default();
        let mut stream_leader = EventTable::default();
        let deletion = event(Action::StreamDeleted, 1);
        let by = Some(Actor::default());
        meta_leader.merge(
            Event {
                by,
                ..deletion.clone()
            },
            0,
        );
        stream_leader.merge(
            Event {
                messages: 500,
                ..deletion
            },
            0,
        );

        repair(&mut meta_leader, &mut stream_leader);
        repair(&mut stream_leader, &mut meta_leader);
        assert_eq!(meta_leader.first_offer(), stream_leader.first_offer());
        let merged = meta_leader.newest_first("A", "S1")[0];
        assert!(merged.by.is_some() && merged.messages == 500);
    }
}
