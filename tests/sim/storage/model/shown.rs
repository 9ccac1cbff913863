//! The ledgers that a server shows to its monitor. Reading them changes nothing in a run.

use crate::host::Host;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::RangeBounds;
use trunkline::base::ids::AccountId;
use trunkline::jetstream::ledger::{ConsumerLedger, LostWork, StreamLedger};
use trunkline::shard::stats::{StatsPage, StatsQuery};

#[derive(Clone, Debug)]
pub(in crate::storage) struct Shown {
    pub(in crate::storage) stream: StreamLedger,
    pub(in crate::storage) consumers: BTreeMap<String, ConsumerLedger>,
}

/// The error names the count that differs from the model.
pub(in crate::storage) type Compared = Result<(), String>;

impl Shown {
    /// `None` unless the server has loaded the stream, and leads it.
    pub(in crate::storage) fn of(host: &Host, name: &str) -> Option<Shown> {
        let account = AccountId::GLOBAL;
        let of_stream = StatsQuery::Stream {
            account,
            name: name.into(),
        };
        host.shards.iter().find_map(|shard| {
            let StatsPage::Stream(info) = shard.query_stats(&of_stream) else {
                unreachable!("a page fits its query");
            };
            let stream = *info?.ledger?;

            let of_consumers = StatsQuery::Consumers {
                account,
                stream: name.into(),
                after: "".into(),
            };
            let StatsPage::Consumers(infos) = shard.query_stats(&of_consumers) else {
                unreachable!("a page fits its query");
            };
            let ledgers = infos
                .into_iter()
                .filter_map(|it| Some((it.name, *it.ledger?)));
            Some(Shown {
                stream,
                consumers: ledgers.collect(),
            })
        })
    }
}

pub(super) fn total(lost: &LostWork) -> u64 {
    lost.entries().iter().map(|it| it.messages).sum()
}

pub(super) fn within(
    name: impl Debug,
    shown: u64,
    model: impl RangeBounds<u64> + Debug,
) -> Compared {
    if model.contains(&shown) {
        Ok(())
    } else {
        Err(format!("{name:?} is {shown}, and the model has {model:?}"))
    }
}

pub(super) fn exactly(name: impl Debug, shown: u64, model: u64) -> Compared {
    within(name, shown, model..=model)
}
