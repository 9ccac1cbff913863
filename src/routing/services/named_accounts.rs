//! Requests to JetStream that a leaf node sends through the system account. *Control path.*
//!
//! A leaf node without JetStream imports the API from its system account, and so writes the account
//! of each requester into `Nats-Request-Info`. The hub takes the request back into that account.
//!
//! Invariant: only the header that the leaf node has written names an account.

use super::Services;
use super::import_path::ImportPath;
use super::replies::Awaited;
use crate::account::ExportId;
use crate::interest::{Memo, Scope};
use crate::router::{Publisher, Router, Sender, Unwatched};
use trunkline_base::budget::price;
use trunkline_base::ids::AccountId;
use trunkline_configuration::model::{RESPONSE_THRESHOLD, ResponseKind};
use trunkline_protocols::events::client_info::{ClientInfo, REQUEST_INFO};
use trunkline_protocols::protocol::message::Message;

/// The account that a request in the system account is for.
#[derive(Debug, PartialEq, Eq)]
pub enum NamedAccount {
    /// A client of the system account asks.
    None,
    /// The last account that the request has passed.
    Name(String),
    /// The header cannot be read, or a client may have written it.
    Unclear,
}

impl NamedAccount {
    /// Reads a header block. A server adds its header to whatever a client has sent, and may read
    /// the lines of that in another way. So the header counts only if its name is there just once.
    pub fn of(block: &[u8]) -> NamedAccount {
        let name = REQUEST_INFO.as_bytes();
        match memchr::memmem::find_iter(block, name).count() {
            0 => return NamedAccount::None,
            1 => {}
            _ => return NamedAccount::Unclear,
        }
        match ClientInfo::in_headers(block) {
            Some(Ok(mut client)) => NamedAccount::Name(std::mem::take(client.last_account())),
            Some(Err(_)) | None => NamedAccount::Unclear,
        }
    }
}

impl Services {
    /// Gives a request from the system account to the streams of `account`, and awaits the answer.
    /// It passes no import there: the leaf node has done that. Returns whether it was delivered.
    #[cold]
    pub fn request_in_named(
        &mut self,
        router: &mut Router,
        (account, sender): (AccountId, Sender),
        message: &Message<'_>,
    ) -> bool {
        router.charge(price::IMPORT + message.tail.len() / price::COPIED);
        let system = router.interest.accounts().system();
        let mut reply = Vec::new();
        if !message.reply().is_empty() {
            let awaited = Awaited {
                exporter: account,
                importer: system,
                reply: message.reply().into(),
                export: ExportId::of_jetstream(account),
                kind: ResponseKind::Singleton,
                threshold: RESPONSE_THRESHOLD,
                measured: None,
                is_pull: false,
                asked: None,
            };
            let Ok(key) = self.wait_for(router, awaited) else {
                return false;
            };
            reply = self.replies.subject(key);
        }
        let describe = |_| ClientInfo::default();
        let mut import_path = ImportPath::new(system, sender, true, &describe);
        let crossing = import_path.cross(account, message.subject, Some(message.subject), false);
        let changed = crossing.headers(message.headers(), None);
        let block = changed.as_deref().unwrap_or_else(|| message.headers());
        let mut tail = Vec::new();
        let moved = Message::write(message.subject, &reply, block, message.payload(), &mut tail);
        let publisher = Publisher {
            sender,
            scope: Scope::served(account),
            echo: true,
            memo: &mut Memo::default(),
        };
        let is_reached = router.publish_here(publisher, moved, None, Unwatched);
        if !is_reached {
            self.replies.take(account, &reply);
        }
        is_reached
    }
}
