//! The catalog: the meta group's committed key-value states, which describe the cluster's streams
//! and servers, and the indexes derived from them. *Control path.*
//!
//! | state name | value |
//! |---|---|
//! | `s` and a number in hexadecimal | the [`Assignment`] of a stream, as JSON |
//! | `n` and the number of a peer | a [`ServerRecord`], as JSON |
//! | `c`, the number of a stream, a dot and a name | the definition of a consumer |

use crate::definitions::Definitions;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_api::config::StreamConfig;
use trunkline_api::errors::ApiError;
use trunkline_api::patterns::Comparison;
use trunkline_base::budget::Meter;
use trunkline_consensus::Peer;
use trunkline_consensus::replica::StateMachine;
use trunkline_jetstream::catalog::{Claims, reservation};
use trunkline_jetstream::cluster::{Assignment, Phase, messages, storage_index};
use trunkline_log::{Change, Log, RemovalProgress};

#[derive(Debug)]
pub(super) struct Catalog {
    pub(super) log: Log,
    pub(super) streams: BTreeMap<u64, Arc<Assignment>>,
    pub(super) servers: BTreeMap<Peer, ServerRecord>,
    /// The indexes of each account's streams, by account name. Deleted streams are excluded.
    pub(super) accounts: BTreeMap<String, Account>,
    pub(super) loads: BTreeMap<Peer, Load>,
    /// The streams that are waiting for their founder: the server that creates the stream, or its
    /// new Raft group.
    pub(super) unfounded: BTreeSet<u64>,
    /// The streams that have changed and that the coordinator has not processed yet.
    pub(super) changed: BTreeSet<u64>,
    pub(super) have_servers_changed: bool,
    pub(super) definitions: Definitions,
    /// States that this version cannot read.
    pub(super) unreadable: BTreeSet<Box<[u8]>>,
}

#[derive(Debug, Default)]
pub(super) struct Account {
    pub(super) names: BTreeMap<String, u64>,
    /// The subjects claimed by the account's streams. During an update, a stream also claims its
    /// old subjects.
    pub(super) claims: Claims,
    /// The names of mirrors, keyed by the name of their origin.
    mirrors: BTreeMap<String, BTreeSet<String>>,
}

/// A server that has joined the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ServerRecord {
    pub(super) name: String,
    /// Empty in records from earlier versions.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) cluster_name: String,
    /// The server's boot id at the time when an operator removed or evacuated it.
    pub(super) dismissed: Option<u64>,
    pub(super) is_removed: bool,
    /// The numbers of the streams that the cluster declined to adopt. They date from the server's
    /// time as a standalone server, and their names or subjects were already taken when it joined.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) declined: Vec<u64>,
}

/// Totals of the streams placed on a server.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub(super) streams: u64,
    pub(super) replicated: u64,
    /// The number of streams for which it is the preferred leader.
    pub(super) preferred_leader: u64,
    /// Reserved bytes in memory and in files.
    pub(super) reserved: [u64; 2],
}

/// A batch of catalog changes that are committed together.
#[derive(Debug, Default)]
pub(super) struct CatalogChangeSet {
    pub(super) streams: BTreeMap<u64, Assignment>,
    pub(super) servers: BTreeMap<Peer, ServerRecord>,
    /// Keyed by state name. `None` removes the state.
    pub(super) definitions: BTreeMap<String, Option<Vec<u8>>>,
}

impl CatalogChangeSet {
    pub(super) fn is_empty(&self) -> bool {
        self.streams.is_empty() && self.servers.is_empty() && self.definitions.is_empty()
    }

    pub(super) fn put(&mut self, stream: Assignment) {
        let is_subset =
            |subset: &[Peer], all: &[Peer]| subset.iter().all(|peer| all.contains(peer));
        debug_assert!(is_subset(&stream.wanted, &stream.active));
        // The holders (servers with files) of a deleted stream are removed one by one.
        debug_assert!(stream.phase == Phase::Deleted || is_subset(&stream.active, &stream.holders));
        self.streams.insert(stream.number, stream);
    }

    pub(super) fn to_changes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (peer, record) in &self.servers {
            let name = format!("n{:x}", peer.0);
            Change::PutState(name.as_bytes(), &messages::encode(record)).write(&mut out);
        }
        for (number, stream) in &self.streams {
            let name = format!("s{number:x}");
            if stream.phase == Phase::Deleted && stream.holders.is_empty() {
                Change::RemoveState(name.as_bytes()).write(&mut out)
            } else {
                Change::PutState(name.as_bytes(), &messages::encode(stream)).write(&mut out)
            }
        }
        for (name, value) in &self.definitions {
            match value {
                Some(value) => Change::PutState(name.as_bytes(), value).write(&mut out),
                None => Change::RemoveState(name.as_bytes()).write(&mut out),
            }
        }
        out
    }
}

/// Parses the name of a state that holds a server record.
pub(super) fn parse_server_state(state: &[u8]) -> Option<Peer> {
    let number = std::str::from_utf8(state.strip_prefix(b"n")?).ok()?;
    u64::from_str_radix(number, 16).ok().map(Peer)
}

impl StateMachine for Catalog {
    fn log(&mut self) -> &mut Log {
        &mut self.log
    }

    fn apply(&mut self, change: &Change<'_>) -> RemovalProgress {
        let (name, value) = match *change {
            // The catalog does not record its own data loss. Streams that it has lost are reported
            // as left out (found on disk, but not run) instead.
            Change::PutState(trunkline_log::PENDING_LOSS_STATE, _) => return RemovalProgress::Done,
            Change::PutState(name, value) => (name, Some(value)),
            Change::RemoveState(name) => (name, None),
            _ => return RemovalProgress::Done,
        };
        self.set_state(name, value);
        let progress = self.log.apply(change);
        self.definitions.handle_state_change(&self.log, name);
        progress
    }
}

impl Catalog {
    pub(super) fn new(log: Log) -> Catalog {
        let states = log.states().clone();
        let mut catalog = Catalog {
            log,
            streams: BTreeMap::new(),
            servers: BTreeMap::new(),
            accounts: BTreeMap::new(),
            loads: BTreeMap::new(),
            unfounded: BTreeSet::new(),
            changed: BTreeSet::new(),
            have_servers_changed: false,
            definitions: Definitions::default(),
            unreadable: BTreeSet::new(),
        };
        for (name, state) in &states {
            catalog.set_state(name, Some(&state.value));
            catalog.definitions.handle_state_change(&catalog.log, name);
        }

        // No changes need to be sent, because a stream's host receives all its consumer definitions
        // with the assignment.
        catalog.definitions.changed.clear();
        catalog
    }

    /// Checks that no stream of the account claims any of `subjects`, ignoring the claims in
    /// `own_subjects`.
    pub(super) fn check_subjects_free(
        &mut self,
        account: &str,
        subjects: &[String],
        own_subjects: &[String],
        comparison: Comparison<'_>,
    ) -> Result<(), ApiError> {
        let Some(account) = self.accounts.get_mut(account) else {
            return Ok(());
        };
        account
            .claims
            .check_free(subjects, own_subjects, comparison)
    }

    /// Whether the number, the name and the subjects of a stream from outside the cluster are free.
    pub(super) fn can_adopt(&mut self, account: &str, number: u64, config: &StreamConfig) -> bool {
        let meter = Meter::default();
        let comparison = Comparison::unlimited(&meter);
        !self.streams.contains_key(&number)
            && self.stream_by_name(account, &config.name).is_none()
            && self
                .check_subjects_free(account, &config.subjects, &[], comparison)
                .is_ok()
    }

    /// The stream with this number, unless it is deleted.
    pub(super) fn existing_stream(&self, number: u64) -> Option<&Arc<Assignment>> {
        self.streams
            .get(&number)
            .filter(|stream| stream.phase != Phase::Deleted)
    }

    /// The streams that are not deleted, ordered by number.
    pub(super) fn existing_streams(&self) -> impl Iterator<Item = &Arc<Assignment>> {
        self.streams
            .values()
            .filter(|stream| stream.phase != Phase::Deleted)
    }

    /// The stream with this name, unless it is deleted.
    pub(super) fn stream_by_name(&self, account: &str, name: &str) -> Option<&Arc<Assignment>> {
        self.streams
            .get(self.accounts.get(account)?.names.get(name)?)
    }

    /// The mirrors of a stream, up to the number that a response lists.
    pub(super) fn mirrors_of(&self, stream: &Assignment) -> Vec<Arc<Assignment>> {
        const MAX_LISTED: usize = 256;
        let account = self.accounts.get(&stream.account);
        let mirrors = account.and_then(|account| account.mirrors.get(stream.name()));
        mirrors
            .into_iter()
            .flatten()
            .filter_map(|name| self.stream_by_name(&stream.account, name))
            .take(MAX_LISTED)
            .cloned()
            .collect()
    }

    /// The streams of an account, ordered by name.
    pub(super) fn account_streams(&self, account: &str) -> impl Iterator<Item = &Arc<Assignment>> {
        self.accounts
            .get(account)
            .into_iter()
            .flat_map(|account| account.names.values())
            .filter_map(|number| self.streams.get(number))
    }

    /// The streams of an account that clients may know of, ordered by name.
    pub(super) fn created_streams(&self, account: &str) -> impl Iterator<Item = &Arc<Assignment>> {
        self.account_streams(account)
            .filter(|stream| stream.phase != Phase::Creating)
    }

    fn set_state(&mut self, name: &[u8], value: Option<&[u8]>) {
        let number = std::str::from_utf8(name.get(1..).unwrap_or_default()).ok();
        let Some(number) = number.and_then(|text| u64::from_str_radix(text, 16).ok()) else {
            return;
        };

        self.unreadable.remove(name);
        let is_readable = match name[0] {
            b's' => match value.map(messages::decode::<Assignment>) {
                // The state has a value, but it cannot be decoded.
                Some(None) => false,
                new => {
                    self.set_stream(number, new.flatten().filter(|new| new.number == number));
                    true
                }
            },
            b'n' => value.and_then(messages::decode).is_some_and(|record| {
                self.servers.insert(Peer(number), record);
                self.have_servers_changed = true;
                true
            }),
            _ => true,
        };
        if !is_readable {
            self.unreadable.insert(name.into());
        }
    }

    fn set_stream(&mut self, number: u64, new: Option<Assignment>) {
        if let Some(old) = self.streams.remove(&number) {
            self.update_indexes(&old, false);
        }
        if let Some(new) = new {
            self.update_indexes(&new, true);
            self.streams.insert(number, Arc::new(new));
        }
        self.changed.insert(number);
    }

    /// Adds a stream to the derived indexes, or removes it.
    fn update_indexes(&mut self, stream: &Assignment, is_added: bool) {
        if stream.phase == Phase::Deleted {
            return;
        }

        let account = self.accounts.entry(stream.account.clone()).or_default();
        if let Some(origin) = &stream.config.mirror
            && origin.external.is_none()
        {
            let mirrors = account.mirrors.entry(origin.name.clone()).or_default();
            if is_added {
                mirrors.insert(stream.name().to_owned());
            } else {
                mirrors.remove(stream.name());
            }
            if mirrors.is_empty() {
                account.mirrors.remove(&origin.name);
            }
            // The origin lists its mirrors, so it has changed too.
            self.changed.extend(account.names.get(&origin.name));
        }

        let subjects = stream.subjects();
        if is_added {
            account
                .names
                .insert(stream.name().to_owned(), stream.number);
            account.claims.insert(&subjects);
            if stream.founder.is_some() {
                self.unfounded.insert(stream.number);
            }
        } else {
            // A snapshot may deliver a new stream before the deletion of an old one with the same
            // name.
            if account.names.get(stream.name()) == Some(&stream.number) {
                account.names.remove(stream.name());
            }
            account.claims.remove(&subjects);
            self.unfounded.remove(&stream.number);
        }

        let adjust_total = |sum: &mut u64, amount: u64| {
            if is_added {
                *sum = sum.saturating_add(amount);
            } else {
                *sum = sum.saturating_sub(amount);
            }
        };
        let storage = storage_index(stream.config.storage);
        for (position, peer) in stream.wanted.iter().enumerate() {
            let load = self.loads.entry(*peer).or_default();
            adjust_total(&mut load.streams, 1);
            adjust_total(&mut load.replicated, u64::from(stream.replicas() > 1));
            adjust_total(&mut load.preferred_leader, u64::from(position == 0));
            adjust_total(&mut load.reserved[storage], reservation(&stream.config));
        }
    }
}
