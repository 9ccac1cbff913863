//! Streams whose files are on this server, but that the cluster does not run from those files.
//! *Control path.*
//!
//! Each raises an alert until an operator brings it back or removes its files. A stream whose name
//! or subjects were taken is marked as *declined* in the catalog (the meta group's state), so that
//! it does not reappear on its own when the other stream is deleted. An adoption request revokes
//! that mark.

use super::catalog::Catalog;
use trunkline_api::json::Time;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_jetstream::cluster::report::ExcludedStreamReport;

#[derive(Debug)]
pub(super) struct LeftOut {
    pub(super) account: String,
    pub(super) stream: String,
    pub(super) reason: Reason,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Reason {
    /// The stream dates from the server's standalone time, and conflicts with a stream of the
    /// cluster.
    Conflict {
        created: Time,
        last_seq: u64,
        /// Whether the catalog has recorded the stream as declined.
        is_declined: bool,
    },
    /// The stream has been in a cluster, but the catalog does not place it here.
    Unplaced,
    Unreadable,
    /// This server's catalog has no leader, and the other servers belong to a different JetStream
    /// cluster.
    ShutOut,
}

/// Maximum number of streams in a heartbeat or a report. Further ones appear as the reported ones
/// are resolved.
pub(super) const REPORTED_MAX: usize = 256;

const DETACH_ADVICE: &str = "To bring it back, stop this server, run \"trunkline store detach\" on \
                             its store, and start it again";

/// Hashes a stream's account and name, to identify it in a heartbeat.
pub(super) fn stream_key(account: &str, stream: &str) -> u64 {
    fnv_1a_64(format!("{account} {stream}").as_bytes())
}

impl LeftOut {
    pub(super) fn new(account: &str, stream: &str, reason: Reason) -> LeftOut {
        LeftOut {
            account: account.to_owned(),
            stream: stream.to_owned(),
            reason,
        }
    }

    /// Explains why stream `number` is left out, and what an operator can do about it.
    pub(super) fn explain(&self, number: u64, catalog: Option<&Catalog>) -> ExcludedStreamReport {
        let name = &self.stream;
        let conflicting = catalog.and_then(|catalog| catalog.stream_by_name(&self.account, name));

        // The files are superseded if the cluster has the same stream, with at least the same data.
        let (explanation, is_superseded) = match self.reason {
            Reason::Conflict {
                created, last_seq, ..
            } => {
                let adopt_advice =
                    format!("run nats request '$JS.API.STREAM.ADOPT.{name}' '' in its account");
                let adopted_at = conflicting.and_then(|other| other.adopted_at);
                let explanation = match (conflicting, adopted_at) {
                    (None, _) => format!(
                        "its name or its subjects were taken when this server joined. To bring it \
                         back, make sure that no stream has its subjects, and {adopt_advice}"
                    ),
                    (Some(_), None) => format!(
                        "the cluster has a stream with the same name. To bring this one back, \
                         delete that stream, and {adopt_advice}"
                    ),
                    (Some(_), Some(adopted_last_seq)) => format!(
                        "the cluster has a stream with the same name. This copy ends at sequence \
                         {last_seq}, and the adopted one ended at {adopted_last_seq}. To use this copy instead, \
                         delete that stream, and {adopt_advice}"
                    ),
                };
                let is_superseded = conflicting.is_some_and(|other| {
                    other.number == number
                        || other.created == created && adopted_at >= Some(last_seq)
                });
                (explanation, is_superseded)
            }
            Reason::Unplaced
                if catalog.is_some_and(|catalog| catalog.streams.contains_key(&number)) =>
            {
                let explanation = "the cluster metadata no longer assigns it to this server";
                (explanation.to_owned(), true)
            }
            Reason::Unplaced => (
                format!("the cluster metadata does not assign it to this server. {DETACH_ADVICE}"),
                false,
            ),
            Reason::ShutOut => (
                format!("the other servers belong to another JetStream cluster. {DETACH_ADVICE}"),
                false,
            ),
            Reason::Unreadable => {
                let explanation = "its files cannot be opened. Stop this server, and run \"trunkline store \
                           check\" on its store";
                (explanation.to_owned(), false)
            }
        };

        ExcludedStreamReport {
            account: self.account.clone(),
            stream: name.clone(),
            reason: explanation,
            is_superseded,
        }
    }
}
