//! JetStream requests that a leaf node sends through the system account. *Control path.*
//!
//! A leaf node without JetStream imports the API from its system account, and so writes each
//! requester's account into `Nats-Request-Info`. The hub moves the request back into that account.
//!
//! Invariant: only a header written by the leaf node itself can select an account.

use super::Services;
use super::import_path::ImportPath;
use super::replies::PendingResponse;
use crate::account::ExportId;
use crate::interest::{CacheHint, Scope};
use crate::router::{Publisher, Router, Sender, Unwatched};
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_protocols::events::client_info::{ClientInfo, REQUEST_INFO};
use trunkline_protocols::protocol::message::Message;

/// The account that a request in the system account is for.
#[derive(Debug, PartialEq, Eq)]
pub enum NamedAccount {
    /// The request comes from a client of the system account itself.
    None,
    /// The last account that the request passed through.
    Name(String),
    /// The header cannot be parsed, or may have been written by a client.
    Untrusted,
}

impl NamedAccount {
    /// Parses a header block. A server appends its header to whatever the client sent, and may have
    /// split the client's lines differently than this parser does. So the header is trusted only if
    /// its name occurs exactly once.
    pub fn from_headers(block: &[u8]) -> NamedAccount {
        let name = REQUEST_INFO.as_bytes();
        match memchr::memmem::find_iter(block, name).count() {
            0 => return NamedAccount::None,
            1 => {}
            _ => return NamedAccount::Untrusted,
        }

        match ClientInfo::from_headers(block) {
            Some(Ok(mut client)) => NamedAccount::Name(std::mem::take(client.last_account())),
            Some(Err(_)) | None => NamedAccount::Untrusted,
        }
    }
}

impl Services {
    /// Delivers a request from the system account to the streams of `account`, and registers the
    /// pending response. The request passes through none of that account's imports, because the
    /// leaf node has already applied them. Returns whether it was delivered.
    #[cold]
    pub fn request_in_account(
        &mut self,
        router: &mut Router,
        account: AccountId,
        sender: Sender,
        message: &Message<'_>,
    ) -> bool {
        router.charge(cost::IMPORT + message.tail.len() / cost::COPIED_BYTES_PER_STEP);
        let system = router.interest.accounts().system();

        let mut reply = Vec::new();
        if !message.reply().is_empty() {
            let export = ExportId::for_jetstream(account);
            let pending = PendingResponse::new(export, system, message.reply());
            let Some(subject) = self.register_reply(router, pending) else {
                return false;
            };
            reply = subject;
        }

        // The message is not traced in the other account, so disable its trace header.
        let mut import_path = ImportPath::anonymous(system, sender);
        let crossing = import_path.cross(account, message.subject, Some(message.subject), false);
        let rewritten = crossing.headers(message.headers(), None);
        let block = rewritten.as_deref().unwrap_or_else(|| message.headers());
        let mut tail = Vec::new();
        let forwarded =
            Message::write(message.subject, &reply, block, message.payload(), &mut tail);

        let publisher = Publisher {
            sender,
            scope: Scope::served(account),
            echo: true,
            hint: &mut CacheHint::default(),
        };
        let is_reached = router.publish_in_account(publisher, forwarded, None, Unwatched);
        if !is_reached {
            self.replies.take(account, &reply);
        }
        is_reached
    }
}
