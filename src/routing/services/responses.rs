//! Routes one response back to its requester's account. *Off the hot path.*
//!
//! A response is published in the exporting account, to a subject that identifies a
//! [`PendingResponse`](super::replies::PendingResponse). That entry has the requester's account and
//! reply subject. It is removed after the last response, or when a response reaches no subscriber.

use super::Services;
use super::import_path::ImportPath;
use crate::account::ExportId;
use crate::interest::Scope;
use crate::lanes::ForwardedMessages;
use crate::router::{Router, Sender};
use crate::tracing::Journal;
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::RELAYED_PARCELS_MAX;
use trunkline_configuration::model::ResponseKind;
use trunkline_protocols::events::client_info::{ClientInfo, Detail};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::reply::no_responders_subject;
use trunkline_protocols::protocol::route::delivery::is_ack;

/// The outcome of routing a response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// The requester received it, or it was counted as a JetStream rejection.
    Accepted,
    /// The response was dropped, because too much is blocked on full lanes.
    Congested,
    /// No request or no subscriber awaited it.
    NoInterest,
}

/// Where a response goes in the requester's account.
struct Destination<'a> {
    importer: AccountId,
    /// The export that the request passed through.
    export: ExportId,
    /// The requester's reply subject, after mappings. `None` if the response is dropped, in which
    /// case only a trace records the crossing.
    subject: Option<&'a [u8]>,
    /// The response's reply subject in that account, or an empty one.
    reply: &'a [u8],
}

impl Services {
    /// Handles a response that another shard forwarded. Of its publisher, this shard knows only the
    /// account.
    #[cold]
    pub(super) fn respond_from_lane(
        &mut self,
        router: &mut Router,
        forwarded: &ForwardedMessages<'_>,
        shown_subject: Option<&[u8]>,
        journal: Option<&mut Journal>,
    ) {
        let account = forwarded.scope.account();
        let describe = describe_account(account, router);
        let mut import_path = ImportPath::new(account, forwarded.publisher, &describe);
        import_path.echo = forwarded.echo;
        import_path.is_from_other_server = forwarded.scope.audience().is_from_peer();
        import_path.shown_subject = shown_subject;
        import_path.journal = journal;

        let message = &forwarded.uniform.first;
        self.handle_response(router, account, message, forwarded.shared, &mut import_path);
    }

    /// Handles a response from another server.
    #[cold]
    pub fn respond_from_link(
        &mut self,
        router: &mut Router,
        account: AccountId,
        sender: Sender,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        journal: Option<&mut Journal>,
    ) {
        router.charge(cost::IMPORT);

        let describe = describe_account(account, router);
        let mut import_path = ImportPath::from_link(account, sender, &describe);
        import_path.journal = journal;

        self.handle_response(router, account, message, shared, &mut import_path);
    }

    /// Handles a response from another server, with the displayed subject `shown_subject`.
    #[cold]
    pub fn respond_shown_from_link(
        &mut self,
        router: &mut Router,
        account: AccountId,
        sender: Sender,
        message: &Message<'_>,
        shown_subject: &[u8],
    ) {
        router.charge(cost::IMPORT);

        let describe = describe_account(account, router);
        let mut import_path = ImportPath::from_link(account, sender, &describe);
        import_path.shown_subject = Some(shown_subject);

        self.handle_response(router, account, message, None, &mut import_path);
    }

    /// Delivers a response to its requester, or counts why it was dropped.
    pub(super) fn handle_response(
        &mut self,
        router: &mut Router,
        exporter: AccountId,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        import_path: &mut ImportPath<'_>,
    ) {
        let fate = self.respond(router, exporter, message, shared, import_path);
        if fate == Fate::NoInterest {
            router.counters.dropped_interest_gone += 1;
        }
        self.end_pulls(router);
    }

    /// Looks up the request that `message` responds to, and passes `message` on to its requester.
    fn respond(
        &mut self,
        router: &mut Router,
        exporter: AccountId,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        import_path: &mut ImportPath<'_>,
    ) -> Fate {
        let Some((key, pending)) = self.replies.find_mut(exporter, message.subject) else {
            self.count_unexpected(message);
            return Fate::NoInterest;
        };
        if import_path.visited_exports.contains(&pending.export) {
            return Fate::NoInterest;
        }

        // A JetStream rejection is not passed on, because another recipient may still respond.
        if no_responders_subject(message.headers()).is_some()
            && let Some(origin) = pending.origin.take()
        {
            self.handle_imported_rejection(router, key, &origin);
            return Fate::Accepted;
        }

        // Copy from the entry, because whatever is published from here on may remove it.
        let importer = pending.importer;
        let export = pending.export;
        let kind = pending.kind;
        let reply = pending.reply.clone();
        let measurement = pending.measurement.take();

        // A response may itself expect a reply, which crosses in the opposite direction. If too
        // many responses are pending, the response is delivered without a reply subject. An ack
        // subject stays as it is, because acks have an import of their own.
        let mut reverse_reply = None;
        let mut response_reply = message.reply();
        if message.reply_len > 0 && !is_ack(response_reply) {
            let reverse = pending.reversed(response_reply);
            reverse_reply = self.register_reply(router, reverse);
            response_reply = reverse_reply.as_deref().unwrap_or_default();
        }

        if let Some(measurement) = measurement {
            self.end_measurement(router, exporter, message.subject, measurement, import_path);
        }

        let is_admitted = self.admit_relay(router);
        let subject = if is_admitted {
            self.apply_mappings(router, importer, &reply)
        } else {
            None
        };
        let destination = Destination {
            importer,
            export,
            subject: subject.as_deref(),
            reply: response_reply,
        };
        if self.deliver_response(router, &destination, message, shared, import_path) {
            self.end_or_extend_wait(exporter, kind, message, router.now());
            return Fate::Accepted;
        }

        // The response was lost, so await neither further responses nor a reply to this one.
        self.replies.take(exporter, message.subject);
        if let Some(subject) = reverse_reply {
            self.replies.take(importer, &subject);
        }
        if is_admitted {
            Fate::NoInterest
        } else {
            Fate::Congested
        }
    }

    /// Counts a response that no request awaits, if an export's settings are the cause.
    fn count_unexpected(&mut self, message: &Message<'_>) {
        if message.subject == self.truncated_pull && is_ack(message.reply()) {
            self.counters.deliveries_cut_off += 1;
        }
        if self.replies.has_expired(message.subject) {
            self.counters.responses_late += 1;
        }
    }

    /// Publishes a response in the requester's account. Returns whether a subscription received it.
    fn deliver_response(
        &mut self,
        router: &mut Router,
        destination: &Destination<'_>,
        message: &Message<'_>,
        mut shared: Option<&Bytes>,
        import_path: &mut ImportPath<'_>,
    ) -> bool {
        // A trace records the crossing, but never continues in the requester's account.
        let importer = destination.importer;
        let allows_trace = false;
        let crossing =
            import_path.cross(importer, message.subject, destination.subject, allows_trace);

        // A new reply subject or new headers need a new tail, which is not in the shared buffer.
        let mut tail = Vec::new();
        let mut response = *message;
        let new_headers = crossing.headers(message.headers(), None);
        let reply = destination.reply;
        if reply != message.reply() || new_headers.is_some() {
            let headers = new_headers.as_deref().unwrap_or_else(|| message.headers());
            let payload = message.payload();
            response = Message::write(message.subject, reply, headers, payload, &mut tail);
            shared = None;
        }

        let mut reached = false;
        if crossing.proceeds
            && let Some(subject) = destination.subject
        {
            response.subject = subject;
            reached = import_path.with_response(destination.export, |path| {
                self.route_across_accounts(router, Scope::served(importer), &response, shared, path)
            });
        }
        import_path.end_crossing(crossing);
        reached
    }

    /// Removes the entry of a delivered response if that was the last, and otherwise restarts its
    /// timeout. The entry is looked up by subject, because the delivery may have reused its key.
    fn end_or_extend_wait(
        &mut self,
        exporter: AccountId,
        kind: ResponseKind,
        response: &Message<'_>,
        now: MonoTime,
    ) {
        // An empty response ends a response stream, unless a consumer delivers an empty message.
        let is_delivery = is_ack(response.reply());
        let is_last = kind == ResponseKind::Singleton || response.size() == 0 && !is_delivery;
        if is_last {
            if is_delivery {
                response.subject.clone_into(&mut self.truncated_pull);
            }
            self.replies.take(exporter, response.subject);
        } else if let Some(key) = self.replies.find(exporter, response.subject) {
            self.replies.refresh(key, now);
        }
    }

    /// Whether a message received from one shard may be forwarded to another. Counts it as dropped
    /// if not.
    pub(super) fn admit_relay(&mut self, router: &Router) -> bool {
        let is_admitted = router.lanes.backlog_len() <= RELAYED_PARCELS_MAX;
        self.counters.responses_congested += u64::from(!is_admitted);
        is_admitted
    }
}

/// Describes a responder of which only the account is known.
fn describe_account(account: AccountId, router: &Router) -> impl Fn(Detail) -> ClientInfo + use<> {
    let name = router.interest.accounts().name(account).to_owned();
    move |_| ClientInfo {
        account: name.clone(),
        ..ClientInfo::default()
    }
}
