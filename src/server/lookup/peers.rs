//! Lets a full resolver request a missing account JWT from the other servers of its cluster. This
//! happens if the resolver missed the push of that token, since a login cannot wait for the next
//! periodic sync (`system::token_sync`).
//!
//! Invariants
//! - A server without links sends no request, and rejects an unknown account immediately.
//! - Any unauthenticated client can name an account. Concurrent requests are therefore limited, so
//!   that they cannot fill the system account's queues on the other servers.

use super::{Lookup, TokenSource};
use crate::lookup::token_files::NOT_FOUND;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::ids::ShardId;
use trunkline_configuration::model::TrustedAccount;
use trunkline_runtime::directive::Directive;
use trunkline_runtime::stats_request::StatsRequest;
use trunkline_shards::shard::stats::{StatsPage, StatsQuery};

/// Maximum number of concurrent requests to peers.
pub(super) const MAX_PEER_REQUESTS: usize = 64;

impl Lookup {
    /// Returns the first valid token that another server has. Servers without a full resolver do
    /// not respond, so the caller must apply a timeout.
    pub(super) async fn fetch_from_peers(
        &self,
        source: &TokenSource,
        key: &str,
    ) -> Result<Arc<TrustedAccount>, String> {
        let _turn = self.peer_permits.acquire().await;
        let mut result = Err(NOT_FOUND.to_owned());
        let peer_count = self.count_peers().await;
        if peer_count == 0 {
            return result;
        }

        // Expect one more response than there are peers, because this server responds too.
        let mut request = self.request_token(key, peer_count + 1).await?;
        for _ in 0..=peer_count {
            let response = request.response().await?;
            if !response.is_empty() {
                let text = String::from_utf8_lossy(&response);
                result = source.trust.verify(key, &text);
            }
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// The number of servers to which this one has a link.
    async fn count_peers(&self) -> usize {
        let mut server_ids = BTreeSet::new();
        for shard in (0..=u8::MAX).take(self.doorbells.shards()).map(ShardId) {
            let (request, response) = StatsRequest::new(vec![StatsQuery::Routes]);
            self.doorbells
                .send_async(shard, Directive::Query(request))
                .await;
            for page in response.await.unwrap_or_default().pages {
                if let StatsPage::Routes { routes, departed } = page {
                    let links = routes.into_iter().chain(departed);
                    server_ids.extend(links.map(|link| link.info.server_id));
                }
            }
        }
        server_ids.len()
    }
}
