//! Routes one response back to its requester's account. *Off the hot path.*

use super::Services;
use super::import_path::ImportPath;
use super::latency::{Failure, Measured, Outcome};
use super::remote_latency::Responder;
use super::replies::PendingResponse;
use crate::interest::Scope;
use crate::lanes::Carried;
use crate::router::{Router, Sender};
use crate::tracing::Journal;
use bytes::Bytes;
use trunkline_base::budget::price;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::RELAYED_PARCELS_MAX;
use trunkline_configuration::model::ResponseKind;
use trunkline_protocols::events::client_info::{ClientInfo, Describe, Detail};
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::reply::unanswered_subject;
use trunkline_protocols::protocol::route::delivery::is_ack;

impl Services {
    /// Sends other shards the identity of the client that is about to publish a response. The
    /// requester's shard needs it for the latency measurement, and receives it in
    /// [`Services::handle_responder`].
    #[cold]
    pub fn introduce_responder(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        describe: Describe<'_>,
    ) {
        let responder = Responder {
            responder: describe(Detail::Full),
            service: None,
        };
        self.broadcast_responder(router, account, subject, responder);
    }

    /// Handles a responder's identity, or the report that an account's JetStream rejected a
    /// request.
    pub fn handle_responder(
        &mut self,
        router: &mut Router,
        account: AccountId,
        subject: &[u8],
        info: &[u8],
    ) {
        if let Some(request) = unanswered_subject(info) {
            self.count_own_refusal(router, account, subject, request);
        } else if let Ok(responder) = serde_json::from_slice(info) {
            self.take_responder(router, account, subject, responder);
        }
    }

    /// Handles a response that another shard forwarded. Of its publisher, this shard knows only the
    /// account.
    #[cold]
    pub(super) fn respond_from_lane(
        &mut self,
        router: &mut Router,
        carried: &Carried<'_>,
        shown: Option<&[u8]>,
        journal: Option<&mut Journal>,
    ) {
        let account = carried.scope.account();
        let describe = member_of(account, router);
        let mut import_path = ImportPath::new(account, carried.publisher, carried.echo, &describe);
        import_path.is_routed = carried.scope.audience().is_of_peer();
        import_path.shown = shown;
        import_path.journal = journal;
        let message = &carried.uniform.first;
        self.take_response(router, account, message, carried.shared, &mut import_path);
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
        router.charge(price::IMPORT);
        let describe = member_of(account, router);
        let mut import_path = ImportPath::new(account, sender, true, &describe);
        import_path.is_routed = true;
        import_path.journal = journal;
        self.take_response(router, account, message, shared, &mut import_path);
    }

    /// Handles a response from another server, with the displayed subject `shown`.
    #[cold]
    pub fn respond_shown_from_link(
        &mut self,
        router: &mut Router,
        account: AccountId,
        sender: Sender,
        message: &Message<'_>,
        shown: &[u8],
    ) {
        router.charge(price::IMPORT);
        let describe = member_of(account, router);
        let mut import_path = ImportPath::new(account, sender, true, &describe);
        import_path.is_routed = true;
        import_path.shown = Some(shown);
        self.take_response(router, account, message, None, &mut import_path);
    }

    /// Delivers a response to its requester, or counts why it was dropped.
    pub(super) fn take_response(
        &mut self,
        router: &mut Router,
        exporter: AccountId,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        import_path: &mut ImportPath<'_>,
    ) {
        let congested = self.counters.responses_congested;
        let reached = self.respond(router, exporter, message, shared, import_path);
        if !reached && self.counters.responses_congested == congested {
            router.counters.dropped_interest_gone += 1;
        }
        self.end_pulls(router);
    }

    /// Delivers a response to its requester, if it is pending. Returns whether the requester
    /// received it.
    fn respond(
        &mut self,
        router: &mut Router,
        exporter: AccountId,
        message: &Message<'_>,
        shared: Option<&Bytes>,
        import_path: &mut ImportPath<'_>,
    ) -> bool {
        let Some(key) = self.replies.find(exporter, message.subject) else {
            let is_cut_off = message.subject == self.cut_pull && is_ack(message.reply());
            self.counters.deliveries_cut_off += u64::from(is_cut_off);
            self.counters.responses_late += u64::from(self.replies.has_expired(message.subject));
            return false;
        };
        let Some(awaited) = self.replies.get_mut(key) else {
            return false;
        };
        let importer = awaited.importer;
        let kind = awaited.kind;
        let export = awaited.export;
        if import_path.passed.contains(&export) {
            return false;
        }
        if unanswered_subject(message.headers()).is_some()
            && let Some(asked) = awaited.asked.take()
        {
            let awaited = self.replies.remove(key).expect("the pending response was just looked up");
            self.report_failure(router, &awaited, Failure::Unavailable);
            if self.admit_relay(router) {
                self.count_refusal(router, awaited.requester(), &asked.subject, Some(&asked));
            }
            return true;
        }
        let reply = awaited.reply.clone();
        let threshold = awaited.threshold;
        let measured = awaited.measured.take();
        // A response may itself have a reply subject, which is then mapped in the opposite
        // direction.
        let wants_answer = message.reply_len > 0 && !is_ack(message.reply());
        let answer = wants_answer.then(|| {
            let awaited = PendingResponse {
                exporter: importer,
                importer: exporter,
                reply: message.reply().into(),
                export,
                kind,
                threshold,
                measured: None,
                is_pull: false,
                asked: None,
            };
            self.wait_for(router, awaited)
        });
        // If too many responses are pending, forward this one without a reply subject.
        let answer = answer.and_then(Result::ok);
        if let Some(measured) = measured {
            self.end_measurement(router, exporter, message.subject, measured, import_path);
        }
        let to = if self.admit_relay(router) {
            self.mapped(router, importer, &reply)
        } else {
            None
        };
        // `false`: the response is not traced in the requester's account.
        let crossing = import_path.cross(importer, message.subject, to.as_deref(), false);
        let mut tail = Vec::new();
        let mut moved = *message;
        let mut shared = shared;
        let answer = answer.map(|key| self.replies.subject(key));
        let changed = crossing.headers(message.headers(), None);
        if answer.is_some() || changed.is_some() {
            let subject = answer.as_deref().unwrap_or_default();
            let headers = changed.as_deref().unwrap_or_else(|| message.headers());
            let payload = message.payload();
            moved = Message::write(message.subject, subject, headers, payload, &mut tail);
            shared = None;
        }
        let reached = to.filter(|_| crossing.goes_on).is_some_and(|subject| {
            let moved = Message {
                subject: &subject,
                ..moved
            };
            let scope = Scope::served(importer);
            import_path.passed.push(export);
            let was_answer = std::mem::replace(&mut import_path.is_answer, true);
            let sender = import_path.sender;
            import_path.sender = sender.responding();
            let reached = self.route_across_accounts(router, scope, &moved, shared, import_path);
            import_path.sender = sender;
            import_path.is_answer = was_answer;
            import_path.passed.pop();
            reached
        });
        import_path.end_crossing(crossing);
        // An empty response ends a response stream, unless it is an empty message that a consumer
        // delivers.
        let is_end = message.size() == 0 && !is_ack(message.reply());
        let is_last = kind == ResponseKind::Singleton || is_end;
        if reached && is_last && is_ack(message.reply()) {
            message.subject.clone_into(&mut self.cut_pull);
        }
        // Look the entry up again by subject, because its key may have been reused by now.
        if !reached || is_last {
            self.replies.take(exporter, message.subject);
        } else if let Some(key) = self.replies.find(exporter, message.subject) {
            self.replies.refresh(key, router.now());
        }
        if !reached && let Some(subject) = answer {
            self.replies.take(importer, &subject);
        }
        reached
    }

    /// Publishes the measurement of a request whose response has arrived. If the responder is on
    /// another server, that server's half of the measurement may still be missing.
    fn end_measurement(
        &mut self,
        router: &mut Router,
        exporter: AccountId,
        subject: &[u8],
        mut measured: Box<Measured>,
        import_path: &ImportPath<'_>,
    ) {
        let responder = match measured.responder.take() {
            Some(responder) => responder,
            None if import_path.is_routed && self.remote.is_on() => {
                return self.remote.keep(exporter, subject, measured, router.now());
            }
            None => Responder {
                responder: (import_path.describe)(Detail::Full),
                service: None,
            },
        };
        let outcome = Outcome::Answered(Box::new(responder), router.now());
        self.report(router, exporter, &measured, &outcome);
    }

    /// Whether a message received from one shard may be forwarded to another. Counts it as dropped
    /// if not.
    fn admit_relay(&mut self, router: &Router) -> bool {
        let may = router.lanes.waiting() <= RELAYED_PARCELS_MAX;
        self.counters.responses_congested += u64::from(!may);
        may
    }
}

/// Describes a responder of which only the account is known.
fn member_of(account: AccountId, router: &Router) -> impl Fn(Detail) -> ClientInfo + use<> {
    let name = router.interest.accounts().name(account).to_owned();
    move |_| ClientInfo {
        account: name.clone(),
        ..ClientInfo::default()
    }
}
