//! Takes the definitions of consumers from the leaders of streams into the catalog, and from there
//! to the hosts. Lists them for a stream that cannot answer. *Control path.*

use super::Coordinator;
use super::hosts::HomeId;
use crate::api::{self, Call, Kind, NamesRequest, Page};
use crate::catalog::{NAMES_SHOWN, read};
use crate::cluster::Assignment;
use crate::cluster::messages::{Blob, Control, Order, Redefined};
use crate::coordinator::catalog::Draft;
use crate::coordinator::definitions;
use crate::json;
use serde::Serialize;
use std::collections::BTreeMap;
use trunkline_consensus::Peer;

/// The catalog's leader keeps the last message of each stream here until it commits the changes.
#[derive(Debug, Default)]
pub(super) struct Redefinitions {
    waiting: BTreeMap<u64, (Peer, Redefined)>,
    bytes: usize,
}

#[derive(Debug, Default, Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    page: Page,
    consumers: &'a [&'a str],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    missing: &'a [&'a str],
}

/// Leaders of streams repeat what is dropped beyond this.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// A catalog with so many bytes of states takes no further definitions.
const CATALOG_BYTES_MAX: u64 = 256 << 20;
/// Definitions of deleted streams that one round removes.
const REMOVALS_A_ROUND: usize = 1024;
/// Changes that one slice tells the hosts.
const CHANGES_A_SLICE: usize = 1024;

impl Coordinator {
    /// Whether a server runs a version that keeps definitions in the catalog.
    fn takes_definitions(&self, peer: Peer) -> bool {
        let heard = self.servers.heard.get(&peer);
        peer == self.roster.me || heard.is_some_and(|it| it.beat.takes_definitions)
    }

    /// Passes on what a host here has said. An earlier version could not read it.
    pub(super) fn pass_on_definitions(&mut self, redefined: Redefined) {
        let me = self.roster.me;
        match self.catalog_leader() {
            Some(leader) if leader == me => self.take_definitions(me, redefined),
            Some(leader) if self.takes_definitions(leader) => {
                self.send(leader, &Control::Redefined(me, redefined));
            }
            _ => {}
        }
    }

    pub(super) fn take_definitions(&mut self, from: Peer, redefined: Redefined) {
        let own = self.lead.as_mut().map(|lead| &mut lead.redefinitions);
        if let Some(own) = own.filter(|own| own.bytes < WAITING_BYTES_MAX) {
            own.bytes += redefined.bytes();
            let earlier = own.waiting.insert(redefined.number, (from, redefined));
            own.bytes -= earlier.map_or(0, |(_, it)| it.bytes());
        }
    }

    /// Adds to a round what has changed, and removes the definitions of streams that are gone.
    pub(super) fn draft_definitions(&mut self, draft: &mut Draft) {
        let lead = self.lead.as_mut().expect("it leads");
        let waiting = std::mem::take(&mut lead.redefinitions).waiting;
        let catalog = self.catalog();
        let (log, mut has_refused) = (&catalog.log, false);
        let is_full = log.files().states_bytes() > CATALOG_BYTES_MAX;
        for (number, (from, redefined)) in waiting {
            let stream = catalog.streams.get(&number);
            if !stream.is_some_and(|it| it.group == redefined.group && it.is_active_on(from)) {
                continue;
            }
            for (name, new) in redefined.consumers {
                let (old, new) = (definitions::get(log, number, &name), new.map(|it| it.0));
                if is_full && new.as_ref().map(Vec::len) > old.map(<[u8]>::len) {
                    has_refused = true;
                } else if new.as_deref() != old {
                    let state = definitions::state_of(number, &name);
                    draft.definitions.insert(state, new);
                }
            }
        }
        let orphans = catalog.definitions.orphaned.iter().flat_map(|number| {
            definitions::of_stream(log, *number).map(|(it, _)| definitions::state_of(*number, it))
        });
        let removals = orphans.take(REMOVALS_A_ROUND).map(|state| (state, None));
        draft.definitions.extend(removals);
        if has_refused {
            self.warn_once(
                "The catalog has no room for the definitions of further consumers. These do not \
                 come back if all replicas of their stream lose their data",
            );
        }
    }

    /// Answers a request for the consumers of a stream that has lost its servers. Returns `None`
    /// for another request, or if the catalog may not know the consumers.
    pub(super) fn list_defined(
        &self,
        stream: &Assignment,
        call: &Call<'_>,
        body: &[u8],
    ) -> Option<Vec<u8>> {
        if !matches!(call.kind, Kind::ConsumerNames | Kind::ConsumerList) {
            return None;
        }
        let log = &self.seat.as_ref()?.catalog.log;
        let all = || definitions::of_stream(log, stream.number).map(|(name, _)| name);
        let total = all().count();
        // An earlier version or a full catalog leaves no definitions, and neither do ephemerals.
        if total == 0 {
            return None;
        }
        let mut options = NamesRequest::default();
        if json::has_options(body) {
            options = read(body, &self.setup.server).ok()?;
        }
        let offset = usize::try_from(options.offset).unwrap_or(0).min(total);
        let names: Vec<&str> = all().skip(offset).take(NAMES_SHOWN).collect();
        let (total, consumers, missing): (_, &[&str], &[&str]) = match call.kind {
            Kind::ConsumerNames => (total, &names, &[]),
            // Clients ask for further pages until they have got `total` consumers.
            _ => (offset, &[], &names),
        };
        let page = Page {
            total,
            offset,
            limit: NAMES_SHOWN,
        };
        let listed = Listed {
            page,
            consumers,
            missing,
        };
        Some(api::answer(call.answer, Ok(listed)))
    }

    /// Gives a host all definitions of a stream.
    pub(super) fn tell_all_definitions(&mut self, home: HomeId, number: u64) {
        let all = self.seat.iter().flat_map(|seat| {
            let all = definitions::of_stream(&seat.catalog.log, number);
            all.map(|(name, value)| (name.to_owned(), Blob(value.to_vec())))
        });
        let order = Order::Definitions(number, all.collect());
        self.order((home.0, Some(home.1)), order);
    }

    /// Tells the hosts here some of the definitions that have changed.
    pub(super) fn tell_changed_definitions(&mut self) {
        for _ in 0..CHANGES_A_SLICE {
            let Some(catalog) = self.seat.as_mut().map(|seat| &mut seat.catalog) else {
                return;
            };
            let Some((number, name)) = catalog.definitions.changed.pop_first() else {
                return;
            };
            if let Some((home, _)) = self.hosts.placed.get(&number).copied() {
                let new = definitions::get(&catalog.log, number, &name);
                let order = Order::Definition(number, name, new.map(|it| Blob(it.to_vec())));
                self.order((home.0, Some(home.1)), order);
            }
        }
        self.has_work = true;
    }
}
