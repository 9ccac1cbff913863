//! Makes the hosts of this server run what the catalog places here. *Control path.*
//!
//! The coordinator keeps what the start has found until the catalog is current. A stream then goes
//! to a host, is offered for adoption if it has never been in a cluster, or stays as it is.
//!
//! Invariant: files go only if the catalog names their stream and this server, and says so.

use super::left_out::{LeftOut, Reason};
use super::{Coordinator, Network};
use crate::capacity::AccountCapacity;
use crate::catalog::Entry;
use crate::cluster::messages::{Control, Found, Note, Order};
use crate::cluster::{Assignment, BEAT_EVERY, Phase};
use crate::home::{Restored, StreamId};
use crate::patterns::Comparison;
use crate::stream::has_been_in_cluster;
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::Arc;
use trunkline_base::budget::Meter;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::log::Level;
use trunkline_configuration::config::RAFT_ACCOUNT;
use trunkline_log::{FileResult, Log, StreamDirectory, Ticket};

/// A home on this server.
pub(super) type HomeId = (AccountId, ShardId);

#[derive(Debug, Default)]
pub(super) struct Hosts {
    /// What no host has got, by the number of the stream.
    found: BTreeMap<u64, Unclaimed>,
    /// The cluster does not run these streams from the files here, which stay untouched.
    pub(super) left_out: BTreeMap<u64, LeftOut>,
    /// What hosts have, and whether they remove it.
    pub(super) placed: BTreeMap<u64, (HomeId, bool)>,
    /// Each stream's host was last given this assignment.
    assigned: BTreeMap<u64, Arc<Assignment>>,
    /// The streams on each shard: of each home, and of all accounts.
    counts: BTreeMap<HomeId, usize>,
    totals: BTreeMap<ShardId, usize>,
    /// The homes that get the roster.
    homes: BTreeSet<HomeId>,
    pub(super) accounts: BTreeMap<String, AccountId>,
    capacities: BTreeMap<AccountId, Arc<AccountCapacity>>,
    /// Streams whose accounts are not available here.
    unplaced: BTreeSet<u64>,
    /// Streams to look at again: now, and with the next beat.
    due: BTreeSet<u64>,
    pending: BTreeSet<u64>,
    pending_at: Option<Now>,
    /// Directories that are being removed, each with the number of its stream.
    removals: BTreeMap<u64, (Log, u64)>,
    /// When those that have failed are tried again. A server without a catalog has such, too.
    retry_removals_at: Option<Now>,
    /// For the catalog's leader.
    pub(super) notes: Vec<Note>,
}

#[derive(Debug)]
struct Unclaimed {
    found: Found,
    /// `None` if it cannot be read.
    entry: Option<Entry>,
    has_been_in_cluster: bool,
}

impl Unclaimed {
    fn is_new(&self) -> bool {
        !self.has_been_in_cluster && self.entry.is_some()
    }

    fn last_sequence(&self) -> u64 {
        match &self.found.restored {
            Restored::Read(opened) => opened.log.state().last,
            Restored::Unread(checkpoint, _) => checkpoint.state.last,
            Restored::Offline(_) | Restored::Unlisted => 0,
        }
    }
}

/// Streams that one slice looks at.
const STREAMS_A_SLICE: usize = 128;

impl Hosts {
    pub(super) fn retry_accounts(&mut self) {
        self.due.append(&mut self.unplaced);
    }

    /// The catalog may have declined a stream, or taken that back.
    pub(super) fn review_left_out(&mut self) {
        self.due.extend(self.left_out.keys());
    }

    pub(super) fn has_found_streams(&self) -> bool {
        !self.found.is_empty()
    }

    /// Of the streams that no host has got.
    pub(super) fn found_directories(&self) -> impl Iterator<Item = &StreamDirectory> {
        self.found.values().map(|it| &*it.found.directory)
    }

    pub(super) fn has_streams_of_cluster(&self) -> bool {
        !self.placed.is_empty() || self.found.values().any(|one| one.has_been_in_cluster)
    }

    /// Whether one of the two directories of a stream is being removed.
    pub(super) fn is_removing(&self, number: u64) -> bool {
        self.removals.contains_key(&number) || self.removals.contains_key(&!number)
    }
}

impl Coordinator {
    pub(super) fn take_found(&mut self, all: Vec<(Arc<StreamDirectory>, Restored)>) {
        let (raft_logs, streams): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|(it, _)| it.account == RAFT_ACCOUNT);
        let mut raft_logs: BTreeMap<_, _> =
            raft_logs.into_iter().map(|it| (!it.0.number, it)).collect();
        for (directory, restored) in streams {
            let number = directory.number;
            let (entry, has_been_in_cluster, is_unfinished) = match &restored {
                Restored::Read(opened) => {
                    let is_empty = opened.states.is_empty() && opened.log.state().last == 0;
                    (
                        Entry::read(&opened.states),
                        has_been_in_cluster(&opened.states),
                        is_empty,
                    )
                }
                Restored::Unread(checkpoint, _) => {
                    let states = checkpoint.states();
                    (Entry::read(&states), has_been_in_cluster(&states), false)
                }
                Restored::Offline(_) | Restored::Unlisted => (None, false, false),
            };
            let raft_log = raft_logs.remove(&number);
            let has_been_in_cluster = has_been_in_cluster || raft_log.is_some();
            let found = Found {
                directory,
                restored,
                raft_log,
            };
            if is_unfinished {
                self.remove_found(found);
            } else if let btree_map::Entry::Vacant(place) = self.hosts.found.entry(number) {
                let unclaimed = Unclaimed {
                    found,
                    entry,
                    has_been_in_cluster,
                };
                place.insert(unclaimed);
            } else {
                let StreamDirectory {
                    account, stream, ..
                } = &*found.directory;
                let text = format!(
                    "Stream {stream:?} of account {account:?} is left out, and its files stay: its \
                     number is that of another stream"
                );
                self.log(Level::Warn, text);
            }
        }
        for (directory, _) in raft_logs.into_values() {
            self.remove_directory(
                Log::in_files(Arc::clone(&directory), 1, 0),
                directory.number,
                !directory.number,
            );
        }
    }

    /// A home gets the roster from now on.
    pub(super) fn meet(&mut self, home: HomeId) {
        if self.hosts.homes.insert(home) {
            self.order(
                (home.0, Some(home.1)),
                Order::Roster(Arc::clone(&self.roster)),
            );
        }
    }

    pub(super) fn tell_homes_of_roster(&mut self) {
        for (account, shard) in self.hosts.homes.clone() {
            self.order(
                (account, Some(shard)),
                Order::Roster(Arc::clone(&self.roster)),
            );
        }
    }

    pub(super) fn run_hosts(&mut self, network: &mut dyn Network) {
        let (now, is_current) = (self.time.now, self.is_current());
        let Some(seat) = &mut self.seat else {
            return;
        };
        if is_current && !std::mem::replace(&mut self.membership.has_been_current, true) {
            self.hosts
                .due
                .extend(self.hosts.found.keys().chain(self.hosts.placed.keys()));
        }
        // A copy may bring the streams of a name in any order.
        if self.membership.has_been_current && !seat.replica.is_receiving() {
            let changed = std::mem::take(&mut seat.catalog.changed);
            self.usage.note_changes(&changed, &seat.catalog);
            if self.hosts.pending_at.take_if(|at| *at <= now).is_some() {
                self.hosts.due.append(&mut self.hosts.pending);
            }
            // The name of a deleted stream is free before a new one takes it.
            let is_gone = |number: &u64| {
                !seat
                    .catalog
                    .streams
                    .get(number)
                    .is_some_and(|it| it.is_active_on(self.roster.me))
            };
            let (gone, others): (Vec<u64>, Vec<u64>) = changed.into_iter().partition(is_gone);
            self.hosts.due.extend(others);
            gone.into_iter()
                .for_each(|number| self.look_at(number, network));
            for _ in 0..STREAMS_A_SLICE {
                let Some(number) = self.hosts.due.pop_first() else {
                    break;
                };
                self.look_at(number, network);
            }
            self.has_work |= !self.hosts.due.is_empty();
            self.tell_changed_definitions();
        }
        let notes = std::mem::take(&mut self.hosts.notes);
        match self.catalog_leader().filter(|_| !notes.is_empty()) {
            Some(leader) if leader == self.roster.me => self.take_notes(leader, notes),
            Some(leader) => self.send(leader, &Control::Notes(self.roster.me, notes)),
            None => {}
        }
    }

    fn look_again(&mut self, number: u64) {
        self.hosts.pending.insert(number);
        self.hosts
            .pending_at
            .get_or_insert_with(|| self.time.now.after(BEAT_EVERY));
    }

    /// Does what the catalog says about one stream.
    fn look_at(&mut self, number: u64, network: &mut dyn Network) {
        let (me, placed) = (self.roster.me, self.hosts.placed.get(&number).copied());
        let stream = self
            .seat
            .as_ref()
            .and_then(|seat| seat.catalog.streams.get(&number).cloned());
        self.hosts.unplaced.remove(&number);
        let Some(stream) = stream.filter(|stream| stream.holders.contains(&me)) else {
            // The catalog has gone on without this server, which stays out of the stream's way.
            if let Some(((account, shard), false)) = placed {
                self.order((account, Some(shard)), Order::Abandon(number));
                let left = self.hosts.assigned.get(&number).map(|it| LeftOut {
                    account: it.account.clone(),
                    stream: it.name().to_owned(),
                    reason: Reason::Unplaced,
                });
                self.hosts.left_out.extend(left.map(|left| (number, left)));
            }
            return self.offer(number);
        };
        self.hosts.left_out.remove(&number);
        if self.hosts.is_removing(number) || placed.is_some_and(|(_, is_removing)| is_removing) {
            return;
        }
        if stream.is_active_on(me) {
            return self.assign(stream, network);
        }
        if let Some((home, _)) = placed {
            self.hosts.placed.insert(number, (home, true));
            self.order(
                (home.0, Some(home.1)),
                Order::Remove(number, stream.phase == Phase::Deleted),
            );
        } else if let Some(unclaimed) = self.hosts.found.remove(&number) {
            self.remove_found(unclaimed.found);
        } else {
            self.hosts.notes.push(Note::Gone(number));
            self.look_again(number);
        }
    }

    fn assign(&mut self, stream: Arc<Assignment>, network: &mut dyn Network) {
        let (number, hosts) = (stream.number, &mut self.hosts);
        let home = match hosts.placed.get(&number) {
            Some((home, _)) => *home,
            None => {
                let Some(account) = network.account(&stream.account) else {
                    hosts.unplaced.insert(number);
                    return;
                };
                // Servers that share a machine begin with different shards.
                let count = self.setup.shards;
                let place = self.roster.servers.range(..self.roster.me).count();
                let all = (0..=u8::MAX).take(count).map(ShardId);
                let shards = all.cycle().skip((place + 1) % count.max(1)).take(count);
                let load = |shard: &ShardId| {
                    (
                        hosts.counts.get(&(account, *shard)).copied(),
                        hosts.totals.get(shard).copied(),
                    )
                };
                let home = (account, shards.min_by_key(load).unwrap_or(ShardId(0)));
                *hosts.counts.entry(home).or_default() += 1;
                *hosts.totals.entry(home.1).or_default() += 1;
                hosts.placed.insert(number, (home, false));
                hosts.accounts.insert(stream.account.clone(), account);
                self.usage.watch(home, &stream.account);
                home
            }
        };
        hosts.assigned.insert(number, Arc::clone(&stream));
        let capacity = Arc::clone(hosts.capacities.entry(home.0).or_default());
        let found = hosts
            .found
            .remove(&number)
            .map(|unclaimed| Box::new(unclaimed.found));
        self.meet(home);
        self.tell_all_definitions(home, number);
        let mirrors = self.seat.as_ref().map(|it| it.catalog.mirrors_of(&stream));
        self.order(
            (home.0, Some(home.1)),
            Order::Assign(stream, capacity, found, mirrors.unwrap_or_default()),
        );
    }

    /// Offers a stream that the catalog does not place here for adoption, or leaves it out.
    fn offer(&mut self, number: u64) {
        let (Some(seat), Some(unclaimed)) = (&mut self.seat, self.hosts.found.get(&number)) else {
            return;
        };
        let (directory, me) = (Arc::clone(&unclaimed.found.directory), self.roster.me);
        let (catalog, meter) = (&mut seat.catalog, Meter::default());
        let is_declined = catalog
            .servers
            .get(&me)
            .is_some_and(|it| it.declined.contains(&number));
        let before = self.hosts.left_out.get(&number).map(|it| it.reason);
        // An operator has asked for its adoption.
        if !is_declined
            && matches!(
                before,
                Some(Reason::Taken {
                    is_declined: true,
                    ..
                })
            )
        {
            self.hosts.left_out.remove(&number);
        }
        let (account, last) = (&directory.account, unclaimed.last_sequence());
        let reason = match &unclaimed.entry {
            _ if unclaimed.has_been_in_cluster => Reason::Unplaced,
            None => Reason::Unreadable,
            Some(Entry { config, created }) => {
                let comparison = Comparison::unlimited(&meter);
                let is_free = !is_declined
                    && !self.hosts.left_out.contains_key(&number)
                    && catalog.named(account, &config.name).is_none()
                    && !catalog.streams.contains_key(&number)
                    && (catalog.are_free(account, &config.subjects, &[], comparison)).is_ok();
                if is_free {
                    self.hosts.notes.push(Note::Adopt(Box::new(Assignment {
                        account: account.clone(),
                        number,
                        config: config.clone(),
                        created: *created,
                        phase: Phase::Ready,
                        revision: 1,
                        wanted: vec![me],
                        active: vec![me],
                        holders: vec![me],
                        voters: vec![me],
                        adopted_at: Some(last),
                        ..Assignment::default()
                    })));
                    return self.look_again(number);
                }
                Reason::Taken {
                    created: *created,
                    last,
                    is_declined,
                }
            }
        };
        let (account, stream) = (account.clone(), directory.stream.clone());
        self.leave_out(
            number,
            LeftOut {
                account,
                stream,
                reason,
            },
        );
        // Otherwise its old messages would come back when the other stream is deleted.
        if matches!(
            reason,
            Reason::Taken {
                is_declined: false,
                ..
            }
        ) {
            self.hosts.notes.push(Note::Decline(number));
            self.look_again(number);
        }
    }

    /// How many streams this server offers for adoption, or will when its catalog is current.
    pub(super) fn own_offers(&self) -> usize {
        let is_known = |number: &u64| {
            let seat = self.seat.as_ref();
            seat.is_some_and(|seat| seat.catalog.streams.contains_key(number))
        };
        let found = self.hosts.found.iter();
        found
            .filter(|(number, it)| it.is_new() && !is_known(number))
            .filter(|(number, _)| !self.hosts.left_out.contains_key(number))
            .count()
    }

    /// The streams that should run here, and do not yet. Each with its account.
    pub(super) fn unplaced(&self) -> Vec<(String, String)> {
        let streams = self.seat.iter().flat_map(|seat| {
            let numbers = self.hosts.unplaced.iter().chain(&self.hosts.due);
            numbers.filter_map(|number| seat.catalog.streams.get(number))
        });
        let streams = streams.filter(|it| {
            it.is_active_on(self.roster.me) && !self.hosts.placed.contains_key(&it.number)
        });
        let offered = self.hosts.found.values().filter(|it| {
            let number = &it.found.directory.number;
            !self.hosts.left_out.contains_key(number) && !self.hosts.unplaced.contains(number)
        });
        let offered = offered.map(|it| {
            (
                it.found.directory.account.clone(),
                it.found.directory.stream.clone(),
            )
        });
        streams
            .map(|it| (it.account.clone(), it.name().to_owned()))
            .chain(offered)
            .take(1024)
            .collect()
    }

    /// A host has no files of a stream any more.
    pub(super) fn take_removal(&mut self, number: u64) {
        self.hosts.assigned.remove(&number);
        if let Some((home, _)) = self.hosts.placed.remove(&number) {
            fn decrease<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
                let count = counts.remove(&key).unwrap_or(1) - 1;
                counts.extend((count > 0).then_some((key, count)));
            }
            decrease(&mut self.hosts.counts, home);
            decrease(&mut self.hosts.totals, home.1);
        }
        self.hosts.due.insert(number);
    }

    fn remove_found(&mut self, found: Found) {
        let number = found.directory.number;
        for directory in found
            .raft_log
            .map(|(directory, _)| directory)
            .into_iter()
            .chain([found.directory])
        {
            self.remove_directory(
                Log::in_files(Arc::clone(&directory), 1, 0),
                directory.number,
                number,
            );
        }
    }

    /// Removes the directory of a log. `stream` is looked at when it is gone.
    pub(super) fn remove_directory(&mut self, mut log: Log, number: u64, stream: u64) {
        log.delete();
        self.hosts.removals.insert(number, (log, stream));
    }

    pub(super) fn give_out_removals(&mut self, now: Now) {
        let is_due = now < Now::NEVER && self.hosts.retry_removals_at.is_none_or(|at| at <= now);
        for (number, (log, _)) in self.hosts.removals.iter_mut().take(STREAMS_A_SLICE) {
            if log.fault().is_some() && is_due {
                log.retry();
                self.hosts.retry_removals_at = Some(now.after(BEAT_EVERY));
            }
            let mut orders = Vec::new();
            log.take_orders(&mut orders);
            self.wire
                .orders
                .extend(orders.into_iter().map(|order| (StreamId(*number), order)));
        }
    }

    pub(super) fn removal_done(&mut self, id: StreamId, ticket: Ticket, result: FileResult) {
        let Some((log, stream)) = self.hosts.removals.get_mut(&id.0) else {
            return;
        };
        log.completed(ticket, result);
        if log.durable() == log.end() {
            self.hosts.due.insert(*stream);
            self.hosts.removals.remove(&id.0);
        }
    }
}
