//! Lets the next leader end the pull requests that were waiting at a failed leader. *Once per
//! pull.*
//!
//! A leader sends the reply subjects of its pull requests to its followers, outside the log and
//! shortly after they arrive. Requests that are served immediately therefore cost no message. Once
//! a new leader is serving, it sends `409 Leadership Change` to those subjects, and their clients
//! pull again. These subjects are called the *list*.
//!
//! A client that uses heartbeats keeps its reply subject, and always has a pull request in flight.
//! It stays on the list between requests, because after a lost request it would wait for two missed
//! heartbeats.
//!
//! Invariant: each list replaces the previous one, so a lost or stale list costs no more than a
//! delay for the client, or an unnecessary status.

use super::StreamReplica;
use crate::cluster::messages::{self, ToReplica};
use crate::cluster::subjects;
use crate::consumer::Interest;
use crate::host::view::StreamView;
use crate::stream::Publication;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::fnv::fnv_1a_64;

/// The state of a stream's pull requests that is shared with its other replicas.
#[derive(Debug, Default)]
pub(super) struct SharedPulls {
    /// The reply subjects of pull requests with heartbeats, and when each was last used.
    heartbeat_clients: BTreeMap<Box<[u8]>, MonoTime>,
    /// The number of pull requests that were waiting at the last check.
    waiting_count: usize,
    /// A hash of the last list and its receivers, or [`EMPTY_LIST`] or [`INHERITED_LIST`].
    sent_hash: u64,
    check_at: Option<MonoTime>,
    /// The earliest time of the next check, which limits the share of CPU time that checks use.
    earliest_check_at: MonoTime,
    /// The reply subjects received from another leader, each followed by a space, and that leader's
    /// term.
    inherited: String,
    inherited_term: u64,
    search: Option<ClientSearch>,
}

/// A new leader's search for the clients of the inherited pull requests.
#[derive(Clone, Copy, Debug)]
struct ClientSearch {
    next_attempt_at: MonoTime,
    attempts_left: u8,
}

/// The value of `sent_hash` while the followers have an empty list, which is its default.
const EMPTY_LIST: u64 = 0;
/// The value of `sent_hash` while the followers may have the list of a previous leader.
const INHERITED_LIST: u64 = 1;
/// Delay after a pull request before the leader checks whether it is still waiting.
const NEW_PULL_DELAY: Duration = Duration::from_millis(20);
/// Delay after other work before the leader checks whether pull requests have ended.
const ENDED_PULL_DELAY: Duration = Duration::from_millis(250);
/// The pause after sending a list, and the pause per consumer and pull request scanned.
const LIST_COOLDOWN: Duration = Duration::from_millis(100);
const COOLDOWN_PER_ITEM: Duration = Duration::from_micros(50);
/// A longer list is split into several messages.
const MAX_PART_BYTES: usize = 256 << 10;
/// Number of clients that are remembered between their pull requests, in addition to two per
/// waiting request.
const SPARE_CLIENTS: usize = 1024;
const MAX_REPLY_BYTES: usize = 256;
const CLIENT_TTL: Duration = Duration::from_secs(5);
/// The interval between searches for the clients of inherited pull requests, and the maximum number
/// of searches. The leaf nodes of a dead server need a few seconds to connect to another server.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);
const MAX_SEARCHES: u8 = 40;

impl SharedPulls {
    fn schedule_check(&mut self, at: MonoTime) {
        let at = at.max(self.earliest_check_at);
        self.check_at = Some(self.check_at.map_or(at, |scheduled| scheduled.min(at)));
    }

    /// Ends the inherited pull requests whose clients are reachable.
    fn search(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        let now = view.context.responder.time.now;
        let attempts_left = match self.search {
            Some(search) if search.next_attempt_at > now => return,
            Some(search) => search.attempts_left,
            None => MAX_SEARCHES,
        };

        let mut unreachable = String::new();
        for reply in self.inherited.split_terminator(' ') {
            if clients.exists(reply.as_bytes()) {
                view.context.responder.end_pull(reply.as_bytes());
            } else if attempts_left > 0 {
                unreachable.extend([reply, " "]);
            }
        }
        self.search = (!unreachable.is_empty()).then(|| ClientSearch {
            next_attempt_at: now.after(SEARCH_INTERVAL),
            attempts_left: attempts_left - 1,
        });
        self.inherited = unreachable;

        // The other followers still have the inherited list, so the next check must replace it.
        self.sent_hash = self.sent_hash.max(INHERITED_LIST);
        self.schedule_check(now);
    }
}

impl StreamReplica {
    /// Records a pull request that has arrived at the leader.
    pub(in crate::host) fn record_pull(&mut self, pull: &Publication<'_>, now: MonoTime) {
        if self.member.is_none() {
            return;
        }

        let pulls = self.pulls.get_or_insert_default();
        pulls.schedule_check(now.after(NEW_PULL_DELAY));
        if let Some(last_used) = pulls.heartbeat_clients.get_mut(pull.reply) {
            *last_used = now;
        } else if pulls.heartbeat_clients.len() < SPARE_CLIENTS + 2 * pulls.waiting_count
            && pull.reply.len() <= MAX_REPLY_BYTES
            && has_heartbeats(pull.payload)
        {
            pulls.heartbeat_clients.insert(pull.reply.into(), now);
        }
    }

    /// Stores a part of the list sent by the leader of `term`.
    pub(super) fn inherit_pulls(&mut self, term: u64, replies: String, continues: bool) {
        if self.group().is_some_and(|group| group.term() <= term) {
            let pulls = self.pulls.get_or_insert_default();
            if continues && pulls.inherited_term == term {
                pulls.inherited.push_str(&replies)
            } else {
                pulls.inherited = replies;
            }
            pulls.inherited_term = term;
            pulls.search = None;
        }
    }

    /// Withdraws the list, because the stream stops serving and ends its pull requests itself. A
    /// deposed leader's followers keep their list, because that leader may be unable to reach the
    /// clients.
    pub(super) fn withdraw_pulls(&mut self, view: &mut StreamView<'_>) {
        let is_leader = self.group().is_some_and(|group| group.is_leader());
        let pulls = self.pulls.take();
        if is_leader && pulls.is_some_and(|pulls| pulls.sent_hash != EMPTY_LIST) {
            self.send_pulls(view, "");
        }
    }

    /// Runs a leader's work that is due. Returns when to run next.
    #[inline]
    pub(super) fn run_pulls(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> MonoTime {
        let now = view.context.responder.time.now;
        let Some(mut pulls) = self.pulls.take_if(|_| view.slot.is_serving) else {
            return MonoTime::NEVER;
        };

        if !pulls.inherited.is_empty() {
            // A leader that transfers leadership withdraws its list, but that message may still be
            // on its way. So ignore the list of such a leader.
            if self
                .group()
                .is_some_and(|group| group.handover_term == pulls.inherited_term)
            {
                pulls.inherited.clear();
            }
            pulls.search(view, clients);
        }

        if pulls.check_at.take_if(|at| *at <= now).is_some() {
            self.list_pulls(&mut pulls, view, clients);
        } else if pulls.sent_hash != EMPTY_LIST {
            pulls.schedule_check(now.after(ENDED_PULL_DELAY));
        }

        let search_at = pulls
            .search
            .map_or(MonoTime::NEVER, |search| search.next_attempt_at);
        let wake_at = search_at.min(pulls.check_at.unwrap_or(MonoTime::NEVER));
        self.pulls = Some(pulls);
        wake_at
    }

    /// Sends the list of waiting pull requests to the followers, unless they already have it.
    fn list_pulls(
        &self,
        pulls: &mut SharedPulls,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) {
        let now = view.context.responder.time.now;
        let (Some(open), Some(member)) = (view.slot.as_open(), &self.member) else {
            return;
        };

        pulls
            .heartbeat_clients
            .retain(|reply, last_used| now.since(*last_used) < CLIENT_TTL && clients.exists(reply));
        let mut replies: BTreeSet<Box<[u8]>> = pulls.heartbeat_clients.keys().cloned().collect();
        let consumers = open.stream.consumers();
        pulls.waiting_count = 0;
        consumers.visit_pulls(|reply| {
            pulls.waiting_count += 1;
            replies.insert(reply.into());
        });

        let mut list = String::new();
        for reply in replies
            .iter()
            .filter_map(|reply| std::str::from_utf8(reply).ok())
        {
            if !reply.is_empty() {
                list.extend([reply, " "]);
            }
        }

        let items = consumers.len() + replies.len();
        let group = &member.group;
        view.context.charge(items * cost::LOOKUP);
        pulls.earliest_check_at =
            now.after(COOLDOWN_PER_ITEM * u32::try_from(items).unwrap_or(u32::MAX));

        // A follower that has restarted needs the list again.
        let servers = &view.context.known_peers().servers;
        let boot_ids = group
            .members()
            .voters()
            .filter(|voter| group.progress(voter.id, now).is_replicating)
            .filter_map(|voter| Some(servers.get(&voter.peer)?.boot));
        // Setting bit 1 keeps the hash distinct from `EMPTY_LIST` and `INHERITED_LIST`.
        let hash = if list.is_empty() {
            EMPTY_LIST
        } else {
            boot_ids.fold(fnv_1a_64(list.as_bytes()), u64::wrapping_add) | 2
        };

        if std::mem::replace(&mut pulls.sent_hash, hash) != hash {
            pulls.earliest_check_at = pulls.earliest_check_at.max(now.after(LIST_COOLDOWN));
            self.send_pulls(view, &list);
        }
    }

    fn send_pulls(&self, view: &mut StreamView<'_>, list: &str) {
        let Some(member) = &self.member else {
            return;
        };

        let term = member.group.term();
        let cluster = view.context.cluster_mut();
        let peers = &cluster.known_peers;
        let number = self.assignment.number;
        for (index, part) in split_list(list).into_iter().enumerate() {
            let message = messages::encode(&ToReplica::Pulls {
                term,
                replies: part.to_owned(),
                continues: index > 0,
            });
            for peer in member.group.members().voting_replicas() {
                if peer != peers.me && peers.is_up(peer) {
                    let subject = subjects::replica(peers.cluster, peer, number);
                    cluster.messages.push_back((subject, message.clone()));
                }
            }
        }
    }
}

/// Splits a list into one or more parts.
fn split_list(mut list: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    while list.len() > MAX_PART_BYTES
        && let Some(last) = memchr::memrchr(b' ', &list.as_bytes()[..MAX_PART_BYTES])
            .or_else(|| list[..list.len() - 1].find(' '))
    {
        let (part, rest) = list.split_at(last + 1);
        parts.push(part);
        list = rest;
    }
    parts.push(list);
    parts
}

/// Whether the body of a pull request asks for heartbeats. Avoids parsing the JSON a second time.
fn has_heartbeats(body: &[u8]) -> bool {
    const FIELD: &[u8] = br#""idle_heartbeat":"#;
    let value = memchr::memmem::find(body, FIELD).map(|at| &body[at + FIELD.len()..]);
    value.is_some_and(|value| matches!(value.trim_ascii_start().first(), Some(b'1'..=b'9')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_list_have_whole_subjects() {
        assert_eq!(split_list(""), [""]);
        let list: String = (0..50_000).map(|it| format!("_INBOX.{it} ")).collect();
        let parts = split_list(&list);
        assert!(
            parts
                .iter()
                .all(|it| it.len() <= MAX_PART_BYTES && it.ends_with(' '))
        );
        assert_eq!(parts.len(), 3);
        assert_eq!(parts.concat(), list);
    }
}
