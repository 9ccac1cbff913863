//! Routes one request through one service import. *Off the hot path.*

use super::import_path::ImportPath;
use super::latency::{self, Failure, Outcome};
use super::rejections::RequestOrigin;
use super::replies::PendingResponse;
use super::{Services, to_u32};
use crate::account::ServiceImport;
use crate::interest::Scope;
use crate::router::relay::message_origin;
use crate::router::{ApiRole, Router, imported_pulls};
use crate::tracing::request::TraceRequest;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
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
const TRACE_EVENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The size of requester details that is included in the base cost of a request.
const USUAL_REQUESTER_BYTES: usize = 1024;

const PULL_CALL: &[u8] = b"CONSUMER.MSG.NEXT.";

/// The subject prefix of the server's own services.
const SYSTEM_PREFIX: &[u8] = b"$SYS.";

impl Services {
    /// Routes a request through `importer`'s service import `import_number`. `subject` is its
    /// subject in the exporting account. Returns whether a service received it.
    pub(super) fn request(
        &mut self,
        router: &mut Router,
        importer: AccountId,
        import_number: usize,
        subject: &[u8],
        message: &Message<'_>,
        import_path: &mut ImportPath<'_>,
    ) -> bool {
        let accounts = Arc::clone(router.interest.accounts());
        let Some(import) = accounts.service(importer, import_number) else {
            return false;
        };
        let visited = &import_path.visited_exports;
        if visited.contains(&import.export) || visited.len() >= IMPORT_CHAIN_MAX {
            return false;
        }
        // If a hub sent this request to several servers, only the chosen one passes it through a
        // JetStream API import.
        let api_role = router.links.api_role();
        let needs_role =
            api_role != ApiRole::SoleReceiver && visited.is_empty() && import.is_jetstream_api();
        if needs_role && api_role == ApiRole::NotChosen {
            return false;
        }
        let is_server_service =
            import.from == accounts.system() && subject.starts_with(SYSTEM_PREFIX);
        if is_server_service && is_ack(message.reply()) {
            // An ack subject is not rewritten, so a request with one as its reply subject would
            // look like an operator's request.
            return false;
        }
        let bytes = message.tail.len() + subject.len();
        if is_server_service
            && !self
                .server_quota
                .admit_request(importer, bytes, router.now())
        {
            self.counters.requests_rejected += 1;
            return false;
        }
        let subject = self.apply_mappings(router, import.from, subject);
        let target_subject = subject.as_deref().unwrap_or_default();
        if import.from == accounts.system() && is_for_stream_or_consumer(target_subject) {
            // Streams and consumers subscribe to such subjects in their own account.
            return false;
        }
        let pending = self.register_response(
            router,
            importer,
            import_number,
            target_subject,
            message,
            import_path,
        );
        let Ok(pending) = pending else {
            return false;
        };
        let reply = match pending {
            Some(key) => self.replies.subject(key),
            // An ack subject identifies its message, so it is kept unchanged in all accounts. The
            // operator imports the service `$JS.ACK.>` so that acks can cross accounts.
            None if is_ack(message.reply()) => message.reply().to_vec(),
            None => Vec::new(),
        };
        let saved_requester = (import_path.requester.clone(), import_path.shares_requester);
        let requester = requester_json(router, importer, import, message.reply(), import_path);
        // The client controls its name and other strings in these details, so charge for their
        // size.
        let extra_bytes = requester.len().saturating_sub(USUAL_REQUESTER_BYTES);
        router.charge(extra_bytes * cost::JSON_BYTE);
        if is_server_service {
            self.server_quota.deduct_extra(importer, extra_bytes);
        }
        let export = accounts.export(import.export);
        let allows_trace = export.is_some_and(|export| export.allow_trace);
        let mapped_subject = subject.as_deref();
        let crossing =
            import_path.cross(import.from, message.subject, mapped_subject, allows_trace);
        let headers = headers::with(message.headers(), REQUEST_INFO, requester.as_bytes());
        let is_traced_remotely =
            import_path.journal.is_some() && router.interest.has_remote_interest();
        let reply_route = is_traced_remotely
            .then(|| self.register_trace_events(router, importer, import, message));
        let rewritten = crossing.headers(&headers, reply_route.flatten().as_deref());
        let headers = rewritten.unwrap_or(headers);
        let mut tail = Vec::with_capacity(reply.len() + headers.len() + message.tail.len());
        let line = write_tail(&mut tail, &reply, &headers, message.payload());
        let tail = Bytes::from(tail);
        let shared = (tail.len() >= SHARED_TAIL_BYTES).then_some(&tail);
        let reached = subject
            .filter(|_| crossing.proceeds)
            .is_some_and(|subject| {
                let message = Message {
                    subject: &subject,
                    tail: &tail,
                    line_len: to_u32(line.len()),
                    reply_len: to_u32(reply.len()),
                    header_len: Some(to_u32(headers.len())),
                };
                let scope = Scope::served(import.from);
                import_path.visited_exports.push(import.export);
                // The exporter must see the subject that it exported, whatever subject a stream
                // displays.
                let shown_subject = import_path.shown_subject.take();
                if needs_role {
                    message_origin::set_api_role(router, ApiRole::Imported);
                }
                let reached =
                    self.route_across_accounts(router, scope, &message, shared, import_path);
                message_origin::set_api_role(router, api_role);
                import_path.shown_subject = shown_subject;
                import_path.visited_exports.pop();
                reached
            });
        (import_path.requester, import_path.shares_requester) = saved_requester;
        let is_delivered = crossing.is_delivered;
        import_path.end_crossing(crossing);
        // No response will come, so remove the pending entry. Report a failure only if there was no
        // service.
        if (!reached || !is_delivered)
            && let Some(pending) = self.replies.take(import.from, &reply)
            && !reached
        {
            self.report_failure(router, &pending, Failure::Unavailable);
        }
        reached
    }

    /// Registers the pending response to a request whose subject in the exporting account is
    /// `target_subject`. Returns `None` if no response is expected.
    fn register_response(
        &mut self,
        router: &mut Router,
        importer: AccountId,
        import_number: usize,
        target_subject: &[u8],
        message: &Message<'_>,
        import_path: &ImportPath<'_>,
    ) -> Result<Option<u32>, TooManyPending> {
        let accounts = Arc::clone(router.interest.accounts());
        let import = accounts.service(importer, import_number);
        let import_and_export =
            import.and_then(|import| Some((import, accounts.export(import.export)?)));
        let Some((import, export)) = import_and_export else {
            return Ok(None);
        };
        let block = message.headers();
        let measurement = latency::start(
            export,
            import_path.describe,
            import.share,
            block,
            &mut self.rng,
            router.now(),
        );
        if is_ack(message.reply()) {
            return Ok(None);
        }
        if message.reply_len == 0 {
            if let Some(measurement) = measurement {
                let outcome = Outcome::Failed(Failure::BadRequest);
                self.report(router, import.from, &measurement, &outcome);
            }
            return Ok(None);
        }
        let measurement = measurement.filter(|_| export.responses == ResponseKind::Singleton);
        let is_pull_call = api_call(target_subject).is_some_and(|call| call.starts_with(PULL_CALL));
        let is_pulling_ack = is_ack(target_subject) && message.payload().starts_with(b"+NXT");
        let is_pull = is_pull_call || is_pulling_ack;
        let is_remote_pull = is_pull_call && router.interest.has_remote_interest();

        let pending = PendingResponse {
            exporter: import.from,
            importer,
            reply: message.reply().into(),
            export: import.export,
            kind: export.responses,
            threshold: export.response_threshold,
            measurement: measurement.map(Box::new),
            is_pull,
            remote_pull: is_remote_pull.then(|| target_subject.into()),
            origin: is_for_jetstream(target_subject).then(|| {
                Box::new(RequestOrigin {
                    subject: message.subject.into(),
                    import: import_number,
                    responders: import_path.responders,
                })
            }),
        };
        let key = self.register_pending(router, pending)?;
        if is_pull {
            let (account, reply) = self.replies.requester(key);
            imported_pulls::start_pull(router, &self.replies.subject(key), account, reply);
        }
        Ok(Some(key))
    }

    /// Registers a pending response for the trace events that other servers send about a request.
    /// Returns their destination in the exporting account.
    #[cold]
    fn register_trace_events(
        &mut self,
        router: &mut Router,
        importer: AccountId,
        import: &ServiceImport,
        message: &Message<'_>,
    ) -> Option<Vec<u8>> {
        let pending = PendingResponse {
            exporter: import.from,
            importer,
            reply: TraceRequest::read(message.headers())?.destination?.into(),
            export: import.export,
            kind: ResponseKind::Stream,
            threshold: TRACE_EVENT_TIMEOUT,
            measurement: None,
            is_pull: false,
            remote_pull: None,
            origin: None,
        };
        let key = self.register_pending(router, pending).ok()?;
        Some(self.replies.subject(key))
    }

    /// Registers a pending response, unless there are too many.
    pub(super) fn register_pending(
        &mut self,
        router: &mut Router,
        pending: PendingResponse,
    ) -> Result<u32, TooManyPending> {
        if self.announced.insert(pending.exporter) {
            router.expect_responses(pending.exporter, self.replies.prefix());
        }
        match self.replies.insert(pending, router.now()) {
            Ok(key) => Ok(key),
            Err(rejected) => {
                self.counters.requests_rejected += 1;
                self.report_failure(router, &rejected, Failure::Unavailable);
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

/// Whether a subject is a request to a server, and not an ack. No server uses one as a reply
/// subject.
pub fn is_command(subject: &[u8]) -> bool {
    is_server_request(subject) && !subject.starts_with(b"$JS.ACK.")
}

/// The part of a JetStream request's subject after `API.`, with or without a domain.
pub fn api_call(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.strip_prefix(b"$JS.")?;
    let after_domain = || rest.get(memchr::memchr(b'.', rest)? + 1..);
    rest.strip_prefix(b"API.")
        .or_else(|| after_domain()?.strip_prefix(b"API."))
}

/// Whether a JetStream request is handled by a stream or consumer itself.
fn is_for_stream_or_consumer(subject: &[u8]) -> bool {
    api_call(subject)
        .is_some_and(|call| call.starts_with(PULL_CALL) || call.starts_with(b"DIRECT.GET."))
}

/// The requester's details for a service, as JSON.
fn requester_json(
    router: &Router,
    importer: AccountId,
    import: &ServiceImport,
    reply: &[u8],
    import_path: &mut ImportPath<'_>,
) -> String {
    let accounts = router.interest.accounts();
    let for_system = import.from == accounts.system();
    let is_first_import = import_path.visited_exports.is_empty();
    let shares = if is_first_import {
        import.share
    } else {
        import_path.shares_requester
    };
    if is_first_import {
        let detail = if shares {
            Detail::Full
        } else {
            Detail::Minimal
        };
        import_path.requester = Some((import_path.describe)(detail));
    }
    let requester = import_path.requester.get_or_insert_default();
    if reply.ends_with(FAST_BATCH_SUFFIX) {
        requester.reply = String::from_utf8_lossy(reply).into_owned();
    }
    if !is_first_import {
        // A later hop is made on behalf of the account that made the first hop.
        accounts.name(importer).clone_into(&mut requester.service);
    }
    if !shares && (for_system || !is_first_import && import.share) {
        let full = (import_path.describe)(Detail::Full);
        requester.server = full.server;
        requester.cluster = full.cluster;
        requester.alternates = full.alternates;
    }
    import_path.shares_requester = import.share;
    serde_json::to_string(requester).expect("plain data turns into JSON")
}
