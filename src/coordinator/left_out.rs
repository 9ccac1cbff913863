//! Streams whose files are on this server, and that the cluster does not run from them. *Control
//! path.*
//!
//! Each is a trouble until an operator brings it back or removes its files. A stream whose name or
//! subjects were taken is *declined* in the catalog, so that it does not return by itself when the
//! other stream is deleted. A request for its adoption takes that back.

use super::catalog::Catalog;
use trunkline_api::json::Time;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_jetstream::cluster::report::LeftOutReport;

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

/// Streams in a beat, and in a report. Further ones move up when these are dealt with.
pub(super) const REPORTED_MAX: usize = 256;

/// Stands for the account and the name of a stream in a beat.
pub(super) fn key_of(account: &str, stream: &str) -> u64 {
    fnv_1a_64(format!("{account} {stream}").as_bytes())
}

impl LeftOut {
    /// Says why the stream with this number is left out, and what an operator can do.
    pub(super) fn explain(&self, number: u64, catalog: Option<&Catalog>) -> LeftOutReport {
        const DETACH: &str = "To bring it back, stop this server, run \"trunkline store detach\" on \
                              its store, and start it again";
        let name = &self.stream;
        let rival = catalog.and_then(|catalog| catalog.named(&self.account, name));
        let (why, is_superseded) = match self.reason {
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
            account: self.account.clone(),
            stream: name.clone(),
            why,
            is_superseded,
        }
    }
}
