//! Lists the replicas on a shard, a page at a time. *Control path, between the steps of a turn.*

use super::{StatsPage, StatsView, StreamCursor};
use trunkline_base::limits::MONITOR_STREAMS_PER_TURN;

impl StatsView<'_> {
    /// Lists one page. An account without replicas counts as one entry, which bounds the work per
    /// page.
    pub(super) fn replicas(&self, from: &StreamCursor) -> StatsPage {
        let mut replicas = Vec::new();
        let mut remaining = MONITOR_STREAMS_PER_TURN;
        for (account, jetstream) in self.storage.accounts_from(from.account) {
            if remaining == 0 {
                let after = String::new();
                let next = Some(StreamCursor { account, after });
                return StatsPage::Replicas { replicas, next };
            }

            let after = from.after_in(account);
            let found = jetstream.replicas_after(after, remaining, self.moment(jetstream));
            // If the page is now full, the next one continues after this replica.
            let next = found.get(remaining - 1).map(|last| StreamCursor {
                account,
                after: last.stream.clone(),
            });

            remaining -= found.len().max(1);
            replicas.extend(found.into_iter().map(|replica| (account, replica)));
            if next.is_some() {
                return StatsPage::Replicas { replicas, next };
            }
        }
        let next = None;
        StatsPage::Replicas { replicas, next }
    }
}
