//! Streams whose files are on this server, and that the cluster does not run from them. *Control
//! path.*
//!
//! Each is a trouble until an operator brings it back or removes its files. A stream whose name or
//! subjects were taken is *declined* in the catalog, so that it does not return by itself when the
//! other stream is deleted. A request for its adoption takes that back.

use super::Coordinator;
use super::deciding::Outcome;
use super::hosts::Hosts;
use crate::api::{self, Call, Success};
use crate::cluster::report::LeftOutReport;
use crate::coordinator::catalog::Draft;
use crate::errors::{self, ApiError};
use crate::json::Time;
use serde::{Deserialize, Serialize};
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::log::Level;

#[derive(Debug)]
pub(super) struct LeftOut {
    pub(super) account: String,
    pub(super) stream: String,
    pub(super) reason: Reason,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Reason {
    /// It is from the server's time alone, and a stream of the cluster is in its way.
    Taken {
        created: Time,
        last: u64,
        /// The catalog has noted that.
        is_declined: bool,
    },
    /// It has been in a cluster, and the catalog does not place it here.
    Unplaced,
    Unreadable,
    /// It belongs to a catalog without a leader, and the other servers have another one.
    ShutOut,
}

/// A declined stream, as beats tell of it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Declined {
    /// Stands for its account and its name.
    key: u64,
    number: u64,
    last: u64,
}

/// Streams in a beat, and in a report. Further ones move up when these are dealt with.
const TOLD_MAX: usize = 256;

fn key_of(account: &str, stream: &str) -> u64 {
    fnv_1a_64(format!("{account} {stream}").as_bytes())
}

impl Hosts {
    pub(super) fn declined(&self) -> Vec<Declined> {
        let all = self
            .left_out
            .iter()
            .filter_map(|(number, it)| match it.reason {
                Reason::Taken {
                    last,
                    is_declined: true,
                    ..
                } => Some(Declined {
                    key: key_of(&it.account, &it.stream),
                    number: *number,
                    last,
                }),
                _ => None,
            });
        all.take(TOLD_MAX).collect()
    }
}

impl Coordinator {
    /// Notes that a stream stays as it is. The log says so once.
    pub(super) fn leave_out(&mut self, number: u64, left: LeftOut) {
        if !self.hosts.left_out.contains_key(&number) {
            let LeftOutReport {
                account,
                stream,
                why,
                ..
            } = self.explain(number, &left);
            let text = format!(
                "Stream {stream:?} of account {account:?} is left out, and its files stay: {why}"
            );
            self.log(Level::Warn, text);
        }
        self.hosts.left_out.insert(number, left);
    }

    pub(super) fn left_out(&self) -> Vec<LeftOutReport> {
        let is_shut_out = self.membership.is_shut_out;
        let found = self.hosts.found_directories().filter(|_| is_shut_out);
        let shut_out = found.map(|directory| {
            let left = LeftOut {
                account: directory.account.clone(),
                stream: directory.stream.clone(),
                reason: Reason::ShutOut,
            };
            self.explain(directory.number, &left)
        });
        let known = self.hosts.left_out.iter();
        let known = known.map(|(number, left)| self.explain(*number, left));
        known.chain(shut_out).take(TOLD_MAX).collect()
    }

    fn explain(&self, number: u64, left: &LeftOut) -> LeftOutReport {
        const DETACH: &str = "To bring it back, stop this server, run \"trunkline store detach\" on \
                              its store, and start it again";
        let (catalog, name) = (self.seat.as_ref().map(|seat| &seat.catalog), &left.stream);
        let rival = catalog.and_then(|catalog| catalog.named(&left.account, name));
        let (why, is_superseded) = match left.reason {
            Reason::Taken { created, last, .. } => {
                let adopt =
                    format!("run nats request '$JS.API.STREAM.ADOPT.{name}' '' in its account");
                let adopted_at = rival.and_then(|it| it.adopted_at);
                let why = match (rival, adopted_at) {
                    (None, _) => format!(
                        "its name or its subjects were taken when this server joined. To bring it \
                         back, make sure that no stream has its subjects, and {adopt}"
                    ),
                    (Some(_), None) => format!(
                        "the cluster has a stream of its name. To bring this one back, delete that \
                         stream, and {adopt}"
                    ),
                    (Some(_), Some(adopted)) => format!(
                        "the cluster has a stream of its name. This copy ends at sequence {last}, \
                         and the adopted one ended at {adopted}. To use this copy instead, delete \
                         that stream, and {adopt}"
                    ),
                };
                let is_same = rival.is_some_and(|it| it.created == created);
                let is_replica = rival.is_some_and(|it| it.number == number);
                (why, is_replica || is_same && adopted_at >= Some(last))
            }
            Reason::Unplaced if catalog.is_some_and(|it| it.streams.contains_key(&number)) => (
                "the catalog of the cluster does not place it here any more".to_owned(),
                true,
            ),
            Reason::Unplaced => (
                format!("the catalog of the cluster does not place it here. {DETACH}"),
                false,
            ),
            Reason::ShutOut => (
                format!("the other servers belong to another JetStream cluster. {DETACH}"),
                false,
            ),
            Reason::Unreadable => {
                let why = "its files cannot be opened. Stop this server, and run \"trunkline store \
                           check\" on its store";
                (why.to_owned(), false)
            }
        };
        LeftOutReport {
            account: left.account.clone(),
            stream: name.clone(),
            why,
            is_superseded,
        }
    }

    /// Lets the server with the newest declined copy of a stream offer it again.
    pub(super) fn decide_adoption(
        &self,
        account: &str,
        call: &Call<'_>,
        draft: &mut Draft,
    ) -> Result<Outcome, ApiError> {
        let (own, key) = (self.hosts.declined(), key_of(account, call.stream));
        let others = self.servers.up();
        let others = others.filter(|(_, beat)| beat.cluster == self.roster.cluster);
        let all = others.map(|(peer, beat)| (peer, &beat.declined));
        let copies = all
            .chain([(self.roster.me, &own)])
            .flat_map(|(peer, all)| all.iter().map(move |copy| (peer, copy)));
        let newest = copies
            .filter(|(_, copy)| copy.key == key)
            .max_by_key(|(_, copy)| copy.last);
        let (server, copy) = newest.ok_or(errors::STREAM_NOT_FOUND)?;
        if self.catalog().named(account, call.stream).is_some() {
            return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
        }
        let record = self.catalog().servers.get(&server).cloned();
        let mut record = record.ok_or(errors::CLUSTER_NOT_AVAILABLE)?;
        record.declined.retain(|number| *number != copy.number);
        draft.servers.insert(server, record);
        let payload = api::answer(call.answer, Ok(Success::DONE));
        Ok(Outcome::Adoption(copy.number, payload))
    }
}
