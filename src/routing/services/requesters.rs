//! Tracks which client made a JetStream request, for reports about the request. *Control path.*
//!
//! A message identifies its publisher only by a [`Sender`], and only the publisher's shard has the
//! details. That shard sends them to the others ahead of the request, so the request itself is
//! unchanged.

use super::Services;
use crate::interest::Scope;
use crate::router::{Router, Sender};
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_protocols::events::client_info::ClientInfo;

/// A client that is about to make a request.
#[derive(Clone, Debug)]
pub struct Requester {
    pub sender: Sender,
    pub info: ClientInfo,
}

impl Services {
    /// Sends the requester's details to the shards that will receive a request to `subject`.
    pub fn broadcast_requester(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        requester: Requester,
    ) {
        let steps = cost::LOOKUP + info_bytes(&requester.info) / cost::HEADER_BYTES;

        // In a cluster, the API subscribes as a queue group, so notify every shard that might be
        // picked.
        let scope = Scope::published(account);
        let peers = router.interest.possible_peer_shards_for(scope, subject);
        for peer in peers.iter() {
            router.charge(steps);
            router.lanes.add_load(peer, steps);
            let value = Box::new(requester.clone());
            router.lanes.send_host_message(peer, account, value);
        }

        router.charge(steps);
        self.record_requester(account, requester);
    }

    /// Stores the details of a requester on any shard.
    pub fn record_requester(&mut self, account: AccountId, requester: Requester) {
        let key = sender_key(requester.sender);
        let bytes = info_bytes(&requester.info);
        self.requesters.insert(account, &key, requester.info, bytes);
    }

    /// A publisher's stored details. They are evicted after thousands of later requesters.
    pub fn requester(&self, account: AccountId, sender: Sender) -> Option<&ClientInfo> {
        self.requesters.get(account, &sender_key(sender))
    }
}

fn sender_key(sender: Sender) -> Vec<u8> {
    let mut key = vec![sender.shard.0];
    if let Some(connection) = sender.connection() {
        key.extend(connection.slot.0.to_le_bytes());
        key.extend(connection.generation.to_le_bytes());
    }
    key
}

/// Approximate memory usage, including the strings that the client chooses.
fn info_bytes(info: &ClientInfo) -> usize {
    let texts = [&info.user, &info.name, &info.lang, &info.version, &info.jwt];
    let text_bytes: usize = texts.into_iter().chain(&info.tags).map(String::len).sum();
    size_of::<ClientInfo>() + text_bytes
}
