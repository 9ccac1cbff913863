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
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::fnv::fnv_1a_64;

/// The state of a stream's pull requests that is shared with its other replicas.
#[derive(Debug, Default)]
pub(super) struct Pulls {
    /// The reply subjects of pull requests with heartbeats, and when each was last used.
    steady: BTreeMap<Box<[u8]>, Now>,
    /// The number of pull requests that were waiting at the last check.
    waiting: usize,
    /// A hash of the last list and its receivers. 0 while the followers have an empty list.
    sent: u64,
    look_at: Option<Now>,
    /// The earliest time of the next check, which limits the share of CPU time that checks use.
    rest_until: Now,
    /// The reply subjects received from another leader, each followed by a space, and that leader's
    /// term.
    inherited: String,
    inherited_term: u64,
    /// While a new leader is searching for those clients: the time of the next attempt, and the
    /// attempts left.
    search: Option<(Now, u8)>,
}

/// Delay after a pull request before the leader checks whether it is still waiting.
const NEW_AFTER: Duration = Duration::from_millis(20);
/// Delay after other work before the leader checks whether pull requests have ended.
const ENDED_AFTER: Duration = Duration::from_millis(250);
/// The pause after sending a list, and the pause per consumer and pull request scanned.
const LIST_REST: Duration = Duration::from_millis(100);
const ITEM_REST: Duration = Duration::from_micros(50);
/// A longer list is split into several messages.
const PART_BYTES: usize = 256 << 10;
/// Number of clients that are remembered between their pull requests, in addition to two per
/// waiting request.
const STEADY_SPARE: usize = 1024;
const STEADY_BYTES_MAX: usize = 256;
const STEADY_FOR: Duration = Duration::from_secs(5);
/// The interval between searches for the clients of inherited pull requests, and the maximum number
/// of searches. The leaf nodes of a dead server need a few seconds to connect to another server.
const SEARCH_EVERY: Duration = Duration::from_millis(250);
const SEARCHES: u8 = 40;

impl Pulls {
    fn look_by(&mut self, at: Now) {
        let at = at.max(self.rest_until);
        self.look_at = Some(self.look_at.map_or(at, |known| known.min(at)));
    }

    /// Ends the inherited pull requests whose clients are reachable.
    fn search(&mut self, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        let now = view.context.responder.time.now;
        let (at, left) = self.search.unwrap_or((now, SEARCHES));
        if at > now {
            return;
        }
        let mut unheard = String::new();
        for reply in self.inherited.split_terminator(' ') {
            match clients.exists(reply.as_bytes()) {
                true => view.context.end_pull(reply.as_bytes()),
                false if left > 0 => unheard.extend([reply, " "]),
                false => {}
            }
        }
        self.search = (!unheard.is_empty()).then(|| (now.after(SEARCH_EVERY), left - 1));
        self.inherited = unheard;
        // The other followers still have the inherited list. A nonzero hash makes the next check
        // replace it.
        self.sent = self.sent.max(1);
        self.look_by(now);
    }
}

impl StreamReplica {
    /// Records a pull request that has arrived at the leader.
    pub(in crate::host) fn note_pull(&mut self, pull: &Publication<'_>, now: Now) {
        if self.member.is_none() {
            return;
        }
        let pulls = self.pulls.get_or_insert_default();
        pulls.look_by(now.after(NEW_AFTER));
        if let Some(used) = pulls.steady.get_mut(pull.reply) {
            *used = now;
        } else if pulls.steady.len() < STEADY_SPARE + 2 * pulls.waiting
            && pull.reply.len() <= STEADY_BYTES_MAX
            && has_heartbeats(pull.payload)
        {
            pulls.steady.insert(pull.reply.into(), now);
        }
    }

    /// Stores a part of the list sent by the leader of `term`.
    pub(super) fn inherit_pulls(&mut self, term: u64, replies: String, continues: bool) {
        if (self.member.as_ref()).is_some_and(|it| it.group.term() <= term) {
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
        let leads = self.member.as_ref().is_some_and(|it| it.group.is_leader());
        if self.pulls.take().is_some_and(|it| it.sent != 0) && leads {
            self.send_pulls(view, "");
        }
    }

    /// Runs a leader's work that is due. Returns when to run next.
    #[inline]
    pub(super) fn run_pulls(
        &mut self,
        view: &mut StreamView<'_>,
        clients: &mut dyn Interest,
    ) -> Now {
        let now = view.context.responder.time.now;
        let Some(mut pulls) = self.pulls.take_if(|_| view.slot.is_serving) else {
            return Now::NEVER;
        };
        if !pulls.inherited.is_empty() {
            // A leader that transfers leadership withdraws its list, but that message may still be
            // on its way. So ignore the list of such a leader.
            let member = self.member.as_ref();
            if member.is_some_and(|it| it.group.handover_term == pulls.inherited_term) {
                pulls.inherited.clear();
            }
            pulls.search(view, clients);
        }
        if pulls.look_at.take_if(|at| *at <= now).is_some() {
            self.list_pulls(&mut pulls, view, clients);
        } else if pulls.sent != 0 {
            pulls.look_by(now.after(ENDED_AFTER));
        }
        let next = pulls.search.map_or(Now::NEVER, |(at, _)| at);
        let next = next.min(pulls.look_at.unwrap_or(Now::NEVER));
        self.pulls = Some(pulls);
        next
    }

    /// Sends the list of waiting pull requests to the followers, unless they already have it.
    fn list_pulls(&self, pulls: &mut Pulls, view: &mut StreamView<'_>, clients: &mut dyn Interest) {
        let now = view.context.responder.time.now;
        let (Some(open), Some(member)) = (view.slot.as_open(), &self.member) else {
            return;
        };
        pulls
            .steady
            .retain(|reply, used| now.since(*used) < STEADY_FOR && clients.exists(reply));
        let mut all: BTreeSet<Box<[u8]>> = pulls.steady.keys().cloned().collect();
        let consumers = open.stream.consumers();
        pulls.waiting = 0;
        consumers.visit_pulls(|reply| {
            pulls.waiting += 1;
            all.insert(reply.into());
        });
        let mut list = String::new();
        for reply in all.iter().filter_map(|it| std::str::from_utf8(it).ok()) {
            if !reply.is_empty() {
                list.extend([reply, " "]);
            }
        }
        let items = consumers.len() + all.len();
        let group = &member.group;
        view.context.responder.meter.count(items * price::LOOK_UP);
        pulls.rest_until = now.after(ITEM_REST * u32::try_from(items).unwrap_or(u32::MAX));
        // A follower that has restarted needs the list again.
        let servers = &view.context.known_peers().servers;
        let current = group.members().voters();
        let current = current.filter(|it| group.progress(it.id, now).is_replicating);
        let boots = current.filter_map(|it| Some(servers.get(&it.peer)?.boot));
        // Setting bit 1 keeps the hash distinct from 0 (an empty list) and 1 (an inherited list).
        let stamp = if list.is_empty() {
            0
        } else {
            boots.fold(fnv_1a_64(list.as_bytes()), u64::wrapping_add) | 2
        };
        if std::mem::replace(&mut pulls.sent, stamp) != stamp {
            pulls.rest_until = pulls.rest_until.max(now.after(LIST_REST));
            self.send_pulls(view, &list);
        }
    }

    fn send_pulls(&self, view: &mut StreamView<'_>, list: &str) {
        let Some(member) = &self.member else {
            return;
        };
        let term = member.group.term();
        let cluster = view.context.cluster_mut();
        let known = &cluster.known_peers;
        let number = self.assignment.number;
        for (place, part) in parts_of(list).into_iter().enumerate() {
            let message = messages::write(&ToReplica::Pulls {
                term,
                replies: part.to_owned(),
                continues: place > 0,
            });
            for peer in member.group.members().voting_replicas() {
                if peer != known.me && known.is_up(peer) {
                    let subject = subjects::replica(known.cluster, peer, number);
                    cluster.messages.push_back((subject, message.clone()));
                }
            }
        }
    }
}

/// Splits a list into one or more parts. The final, shortest part is sent first, because a follower
/// of release 0.5 keeps only the last part.
fn parts_of(mut list: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    while list.len() > PART_BYTES
        && let Some(last) = memchr::memrchr(b' ', &list.as_bytes()[..PART_BYTES])
            .or_else(|| list[..list.len() - 1].find(' '))
    {
        let (part, rest) = list.split_at(last + 1);
        parts.push(part);
        list = rest;
    }
    parts.push(list);
    parts.reverse();
    parts
}

/// Whether the body of a pull request asks for heartbeats. Avoids parsing the JSON a second time.
fn has_heartbeats(body: &[u8]) -> bool {
    const FIELD: &[u8] = br#""idle_heartbeat":"#;
    let value = memchr::memmem::find(body, FIELD).map(|at| &body[at + FIELD.len()..]);
    value.is_some_and(|it| matches!(it.trim_ascii_start().first(), Some(b'1'..=b'9')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_list_have_whole_subjects() {
        assert_eq!(parts_of(""), [""]);
        let list: String = (0..50_000).map(|it| format!("_INBOX.{it} ")).collect();
        let parts = parts_of(&list);
        assert!(
            parts
                .iter()
                .all(|it| it.len() <= PART_BYTES && it.ends_with(' '))
        );
        assert_eq!(parts.len(), 3);
        assert_eq!(String::from_iter(parts.into_iter().rev()), list);
    }
}
