//! Routes one request through one service import. *Off the hot path.*

use super::import_path::ImportPath;
use super::latency::{self, Failure, Outcome};
use super::refusals::Asked;
use super::replies::PendingResponse;
use super::{Services, narrow};
use crate::account::ServiceImport;
use crate::interest::Scope;
use crate::router::relay::message_origin;
use crate::router::{ApiTurn, Router, imported_pulls};
use crate::tracing::request::TraceRequest;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{IMPORT_CHAIN_MAX, SHARED_TAIL_BYTES};
use trunkline_base::subject::tokens;
use trunkline_configuration::model::ResponseKind;
use trunkline_protocols::events::client_info::{Detail, FAST_BATCH_SUFFIX, REQUEST_INFO};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::message::{Message, write_tail};
use trunkline_protocols::protocol::route::delivery::is_ack;

/// A request was rejected because the pending responses reached a limit of `replies`.
#[derive(Debug)]
pub(super) struct TooManyPending;

/// How long trace events from other servers are accepted.
const EVENTS_WITHIN: Duration = Duration::from_secs(10);

/// The size of requester details that is included in the base cost of a request.
const USUAL_REQUESTER_BYTES: usize = 1024;

const PULL_CALL: &[u8] = b"CONSUMER.MSG.NEXT.";

/// The subject prefix of the server's own services.
const SYSTEM_PREFIX: &[u8] = b"$SYS.";

impl Services {
    /// Routes a request through `importer`'s service import `number`. `subject` is its subject in
    /// the exporting account. Returns whether a service received it.
    pub(super) fn request(
        &mut self,
        router: &mut Router,
        importer: AccountId,
        number: usize,
        subject: &[u8],
        message: &Message<'_>,
        import_path: &mut ImportPath<'_>,
    ) -> bool {
        let accounts = Arc::clone(router.interest.accounts());
        let Some(import) = accounts.service(importer, number) else {
            return false;
        };
        let passed = &import_path.passed;
        if passed.contains(&import.export) || passed.len() >= IMPORT_CHAIN_MAX {
            return false;
        }
        // If a hub sent this request to several servers, only the chosen one passes it through a
        // JetStream API import.
        let turn = router.links.api_turn();
        let needs_turn =
            turn != ApiTurn::Alone && passed.is_empty() && import.is_of_jetstream_api();
        if needs_turn && turn == ApiTurn::OfAnother {
            return false;
        }
        let asks_server = import.from == accounts.system() && subject.starts_with(SYSTEM_PREFIX);
        if asks_server && is_ack(message.reply()) {
            // An ack subject is not rewritten, so a request with one as its reply subject would
            // look like an operator's request.
            return false;
        }
        let bytes = message.tail.len() + subject.len();
        if asks_server
            && !self
                .server_quota
                .admit_request(importer, bytes, router.now())
        {
            self.counters.requests_refused += 1;
            return false;
        }
        let subject = self.mapped(router, import.from, subject);
        let there = subject.as_deref().unwrap_or_default();
        if import.from == accounts.system() && is_for_asset(there) {
            // Streams and consumers subscribe to such subjects in their own account.
            return false;
        }
        let awaited = self.await_response(router, importer, number, there, message, import_path);
        let Ok(awaited) = awaited else {
            return false;
        };
        let reply = match awaited {
            Some(key) => self.replies.subject(key),
            // An ack subject identifies its message, so it is kept unchanged in all accounts. The
            // operator imports the service `$JS.ACK.>` so that acks can cross accounts.
            None if is_ack(message.reply()) => message.reply().to_vec(),
            None => Vec::new(),
        };
        let before = (import_path.requester.clone(), import_path.shares_requester);
        let requester = introduce(router, importer, import, message.reply(), import_path);
        // The client controls its name and other strings in these details, so charge for their
        // size.
        let unusual_bytes = requester.len().saturating_sub(USUAL_REQUESTER_BYTES);
        router.charge(unusual_bytes * price::JSON_BYTE);
        if asks_server {
            self.server_quota.take_more(importer, unusual_bytes);
        }
        let export = accounts.export(import.export);
        let allows_trace = export.is_some_and(|export| export.allow_trace);
        let to = subject.as_deref();
        let crossing = import_path.cross(import.from, message.subject, to, allows_trace);
        let headers = headers::with(message.headers(), REQUEST_INFO, requester.as_bytes());
        let is_followed = import_path.journal.is_some() && router.interest.has_remote_interest();
        let reply_route = is_followed.then(|| self.await_events(router, importer, import, message));
        let changed = crossing.headers(&headers, reply_route.flatten().as_deref());
        let headers = changed.unwrap_or(headers);
        let mut tail = Vec::with_capacity(reply.len() + headers.len() + message.tail.len());
        let line = write_tail(&mut tail, &reply, &headers, message.payload());
        let tail = Bytes::from(tail);
        let shared = (tail.len() >= SHARED_TAIL_BYTES).then_some(&tail);
        let reached = subject.filter(|_| crossing.goes_on).is_some_and(|subject| {
            let message = Message {
                subject: &subject,
                tail: &tail,
                line_len: narrow(line.len()),
                reply_len: narrow(reply.len()),
                header_len: Some(narrow(headers.len())),
            };
            let scope = Scope::served(import.from);
            import_path.passed.push(import.export);
            // The exporter must see the subject that it exported, whatever subject a stream
            // displays.
            let shown = import_path.shown.take();
            if needs_turn {
                message_origin::set_api_turn(router, ApiTurn::Taken);
            }
            let reached = self.route_across_accounts(router, scope, &message, shared, import_path);
            message_origin::set_api_turn(router, turn);
            import_path.shown = shown;
            import_path.passed.pop();
            reached
        });
        (import_path.requester, import_path.shares_requester) = before;
        let is_delivered = crossing.is_delivered;
        import_path.end_crossing(crossing);
        // No response will come, so remove the pending entry. Report a failure only if there was no
        // service.
        if (!reached || !is_delivered)
            && let Some(awaited) = self.replies.take(import.from, &reply)
            && !reached
        {
            self.report_failure(router, &awaited, Failure::Unavailable);
        }
        reached
    }

    /// Registers the pending response to a request whose subject in the exporting account is
    /// `there`. Returns `None` if no response is expected.
    fn await_response(
        &mut self,
        router: &mut Router,
        importer: AccountId,
        number: usize,
        there: &[u8],
        message: &Message<'_>,
        import_path: &ImportPath<'_>,
    ) -> Result<Option<u32>, TooManyPending> {
        let accounts = Arc::clone(router.interest.accounts());
        let import = accounts.service(importer, number);
        let both = import.and_then(|import| Some((import, accounts.export(import.export)?)));
        let Some((import, export)) = both else {
            return Ok(None);
        };
        let requester = (import_path.describe, import.share);
        let block = message.headers();
        let measured = latency::begin(export, requester, block, &mut self.rng, router.now());
        if is_ack(message.reply()) {
            return Ok(None);
        }
        if message.reply_len == 0 {
            if let Some(measured) = measured {
                let outcome = Outcome::Failed(Failure::BadRequest);
                self.report(router, import.from, &measured, &outcome);
            }
            return Ok(None);
        }
        let measured = measured.filter(|_| export.responses == ResponseKind::Singleton);
        let awaited = PendingResponse {
            exporter: import.from,
            importer,
            reply: message.reply().into(),
            export: import.export,
            kind: export.responses,
            threshold: export.response_threshold,
            measured: measured.map(Box::new),
            is_pull: is_pull(there, message.payload()),
            asked: is_for_jetstream(there).then(|| {
                Box::new(Asked {
                    subject: message.subject.into(),
                    import: number,
                    responders: import_path.responders,
                })
            }),
        };
        let is_pull = awaited.is_pull;
        let key = self.wait_for(router, awaited)?;
        if is_pull {
            let (account, reply) = self.replies.requester(key);
            imported_pulls::begin_pull(router, &self.replies.subject(key), account, reply);
        }
        Ok(Some(key))
    }

    /// Registers a pending response for the trace events that other servers send about a request.
    /// Returns their destination in the exporting account.
    #[cold]
    fn await_events(
        &mut self,
        router: &mut Router,
        importer: AccountId,
        import: &ServiceImport,
        message: &Message<'_>,
    ) -> Option<Vec<u8>> {
        let awaited = PendingResponse {
            exporter: import.from,
            importer,
            reply: TraceRequest::read(message.headers())?.destination?.into(),
            export: import.export,
            kind: ResponseKind::Stream,
            threshold: EVENTS_WITHIN,
            measured: None,
            is_pull: false,
            asked: None,
        };
        let key = self.wait_for(router, awaited).ok()?;
        Some(self.replies.subject(key))
    }

    /// Registers a pending response, unless there are too many.
    pub(super) fn wait_for(
        &mut self,
        router: &mut Router,
        awaited: PendingResponse,
    ) -> Result<u32, TooManyPending> {
        if self.announced.insert(awaited.exporter) {
            router.expect_responses(awaited.exporter, self.replies.prefix());
        }
        match self.replies.wait_for(awaited, router.now()) {
            Ok(key) => Ok(key),
            Err(refused) => {
                self.counters.requests_refused += 1;
                self.report_failure(router, &refused, Failure::Unavailable);
                Err(TooManyPending)
            }
        }
    }
}

/// Whether a subject is a JetStream request or ack, with or without a domain. Clients choose where
/// responses and deliveries go, and could otherwise use that to make requests that they may not
/// publish.
pub fn is_for_jetstream(subject: &[u8]) -> bool {
    subject.strip_prefix(b"$JS.").is_some_and(|rest| {
        let mut tokens = tokens(rest);
        matches!(tokens.next(), Some(b"API" | b"ACK")) || tokens.next() == Some(b"API")
    })
}

/// Whether a server may execute a message to this subject. Clients choose where replies, deliveries
/// and trace events go, so the server never sends a reply, delivery or trace event to a subject for
/// which this returns `true`.
pub fn is_server_request(subject: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 3] = [b"$SYS.REQ.", b"$SYS.DEBUG.", b"$TRUNKLINE."];
    subject.starts_with(b"$")
        && (is_for_jetstream(subject)
            || PREFIXES.iter().any(|prefix| subject.starts_with(prefix))
            || subject.starts_with(b"$SYS.ACCOUNT.") && subject.ends_with(b".CLAIMS.UPDATE"))
}

/// The part of a JetStream request's subject after `API.`, with or without a domain.
fn call_of(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.strip_prefix(b"$JS.")?;
    let after_domain = || rest.get(memchr::memchr(b'.', rest)? + 1..);
    rest.strip_prefix(b"API.")
        .or_else(|| after_domain()?.strip_prefix(b"API."))
}

/// Whether a request asks a consumer for messages.
fn is_pull(subject: &[u8], payload: &[u8]) -> bool {
    call_of(subject).is_some_and(|call| call.starts_with(PULL_CALL))
        || is_ack(subject) && payload.starts_with(b"+NXT")
}

/// Whether a JetStream request is handled by a stream or consumer itself.
fn is_for_asset(subject: &[u8]) -> bool {
    call_of(subject)
        .is_some_and(|call| call.starts_with(PULL_CALL) || call.starts_with(b"DIRECT.GET."))
}

/// The requester's details for a service, as JSON.
fn introduce(
    router: &Router,
    importer: AccountId,
    import: &ServiceImport,
    reply: &[u8],
    import_path: &mut ImportPath<'_>,
) -> String {
    let accounts = router.interest.accounts();
    let for_system = import.from == accounts.system();
    let is_first = import_path.passed.is_empty();
    let shares = if is_first {
        import.share
    } else {
        import_path.shares_requester
    };
    if is_first {
        let detail = if shares { Detail::Full } else { Detail::Little };
        import_path.requester = Some((import_path.describe)(detail));
    }
    let requester = import_path.requester.get_or_insert_default();
    if reply.ends_with(FAST_BATCH_SUFFIX) {
        requester.reply = String::from_utf8_lossy(reply).into_owned();
    }
    if !is_first {
        // A later hop is made on behalf of the account that made the first hop.
        accounts.name(importer).clone_into(&mut requester.service);
    }
    if !shares && (for_system || !is_first && import.share) {
        let full = (import_path.describe)(Detail::Full);
        requester.server = full.server;
        requester.cluster = full.cluster;
        requester.alternates = full.alternates;
    }
    import_path.shares_requester = import.share;
    serde_json::to_string(requester).expect("plain data turns into JSON")
}
