//! Who has made a request to JetStream, for the report about it. *Control path.*
//!
//! A message names its publisher by a [`Sender`], and only the publisher's shard knows more. That
//! shard tells the others before the request leaves, so the request itself stays as it is.

use super::Services;
use crate::interest::Scope;
use crate::router::{Router, Sender};
use trunkline_base::budget::price;
use trunkline_base::ids::AccountId;
use trunkline_protocols::events::client_info::ClientInfo;

/// A client that is about to make a request.
#[derive(Clone, Debug)]
pub struct Requester {
    pub sender: Sender,
    pub info: ClientInfo,
}

impl Services {
    /// Tells the shards that will get a request to `subject` who makes it.
    pub fn introduce_requester(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        requester: Requester,
    ) {
        let steps = price::LOOK_UP + bytes_of(&requester.info) / price::HEADER_BYTES;
        // In a cluster, the API subscribes as a queue group.
        for peer in router
            .interest
            .possible_peers_for(Scope::published(account), subject)
            .iter()
        {
            router.charge(steps);
            router.lanes.burden(peer, steps);
            let value = Box::new(requester.clone());
            router.lanes.send_host_message(peer, account, value);
        }
        router.charge(steps);
        self.note_requester(account, requester);
    }

    /// Remembers a requester of any shard.
    pub fn note_requester(&mut self, account: AccountId, requester: Requester) {
        let name = name_of(requester.sender);
        let bytes = bytes_of(&requester.info);
        self.requesters
            .insert(account, &name, requester.info, bytes);
    }

    /// What is known of a publisher. Thousands of later requesters push it out.
    pub fn requester(&self, account: AccountId, sender: Sender) -> Option<&ClientInfo> {
        self.requesters.get(account, &name_of(sender))
    }
}

fn name_of(sender: Sender) -> Vec<u8> {
    let mut name = vec![sender.shard.0];
    if let Some(connection) = sender.connection() {
        name.extend(connection.slot.0.to_le_bytes());
        name.extend(connection.reuse.to_le_bytes());
    }
    name
}

/// About the memory that it takes, with the texts that the client chooses.
fn bytes_of(info: &ClientInfo) -> usize {
    let texts = [&info.user, &info.name, &info.lang, &info.version, &info.jwt];
    let texts = texts.into_iter().chain(&info.tags);
    size_of::<ClientInfo>() + texts.map(String::len).sum::<usize>()
}
