//! Routes one request through one service import. *Off the hot path.*

use super::import_path::ImportPath;
use super::latency::{self, Failure, Outcome};
use super::rejections::RequestOrigin;
use super::replies::PendingResponse;
use super::{Services, to_u32};
use crate::account::{Accounts, ServiceImport};
use crate::interest::Scope;
use crate::router::relay::message_origin;
use crate::router::{ApiRole, Router, imported_pulls};
use crate::tracing::request::TraceRequest;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::limits::{IMPORT_CHAIN_MAX, SHARED_TAIL_BYTES};
use trunkline_base::subject::tokens;
use trunkline_configuration::model::ResponseKind;
use trunkline_protocols::events::client_info::{
    ClientInfo, Detail, FAST_BATCH_SUFFIX, REQUEST_INFO,
};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::message::{Message, write_tail};
use trunkline_protocols::protocol::route::delivery::is_ack;

/// How long trace events from other servers are accepted.
const TRACE_EVENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The size of requester details that is included in the base cost of a request.
const USUAL_REQUESTER_BYTES: usize = 1024;

const PULL_CALL: &[u8] = b"CONSUMER.MSG.NEXT.";

/// The subject prefix of the server's own services.
const SYSTEM_PREFIX: &[u8] = b"$SYS.";

/// A request on its way through one service import.
struct Request<'a> {
    accounts: &'a Accounts,
    importer: AccountId,
    import: &'a ServiceImport,
    import_number: usize,
    /// The request as it was published in `importer`.
    message: &'a Message<'a>,
    /// Its subject in the exporting account, after mappings. `None` if they drop the request.
    subject: Option<&'a [u8]>,
    /// Whether it is for one of the server's own services.
    is_server_service: bool,
    /// Whether only one of the servers that received it may pass it through this import.
    needs_role: bool,
}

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

        let is_for_system = import.from == accounts.system();
        let is_server_service = is_for_system && subject.starts_with(SYSTEM_PREFIX);
        if is_server_service && !self.admit_server_request(importer, subject, message, router.now())
        {
            return false;
        }

        let subject = self.apply_mappings(router, import.from, subject);
        if is_for_system && subject.as_deref().is_some_and(is_for_stream_or_consumer) {
            // Streams and consumers subscribe to such subjects in their own account.
            return false;
        }

        let request = Request {
            accounts: &accounts,
            importer,
            import,
            import_number,
            message,
            subject: subject.as_deref(),
            is_server_service,
            needs_role,
        };
        let Some(reply) = self.register_response(router, &request, import_path) else {
            return false;
        };
        self.forward_request(router, &request, &reply, import_path)
    }

    /// Whether `importer` may make this request to one of the server's own services. Deducts it
    /// from the quota if so.
    fn admit_server_request(
        &mut self,
        importer: AccountId,
        subject: &[u8],
        message: &Message<'_>,
        now: MonoTime,
    ) -> bool {
        // An ack subject is not rewritten, so a request with one as its reply subject would look
        // like an operator's request.
        if is_ack(message.reply()) {
            return false;
        }

        let bytes = message.tail.len() + subject.len();
        let is_admitted = self.server_quota.admit_request(importer, bytes, now);
        self.counters.requests_rejected += u64::from(!is_admitted);
        is_admitted
    }

    /// Registers the pending response to a request, if it expects one. Returns the request's reply
    /// subject in the exporting account, which is empty if it has none. Returns `None` if the
    /// request is rejected, because too many responses are pending.
    fn register_response(
        &mut self,
        router: &mut Router,
        request: &Request<'_>,
        import_path: &ImportPath<'_>,
    ) -> Option<Vec<u8>> {
        let Request {
            import, message, ..
        } = *request;
        let export = request.accounts.export(import.export);
        let mut measurement = export.and_then(|export| {
            latency::start(
                export,
                import_path.describe,
                shared_detail(import),
                message.headers(),
                &mut self.rng,
                router.now(),
            )
        });

        // An ack subject identifies its message, so it is kept unchanged in all accounts. The
        // operator imports the service `$JS.ACK.>` so that acks can cross accounts.
        if is_ack(message.reply()) {
            return Some(message.reply().to_vec());
        }
        let Some(export) = export else {
            return Some(Vec::new());
        };
        if message.reply_len == 0 {
            if let Some(measurement) = measurement {
                let outcome = Outcome::Failed(Failure::BadRequest);
                self.report(router, import.from, &measurement, &outcome);
            }
            return Some(Vec::new());
        }
        if export.responses != ResponseKind::Singleton {
            measurement = None;
        }

        let subject = request.subject.unwrap_or_default();
        let is_pull_call = api_call(subject).is_some_and(|call| call.starts_with(PULL_CALL));
        let is_pull = is_pull_call || is_ack(subject) && message.payload().starts_with(b"+NXT");
        let is_remote_pull = is_pull_call && router.interest.has_remote_interest();
        let pending = PendingResponse {
            kind: export.responses,
            threshold: export.response_threshold,
            measurement: measurement.map(Box::new),
            is_pull,
            remote_pull: is_remote_pull.then(|| subject.into()),
            origin: is_for_jetstream(subject).then(|| {
                Box::new(RequestOrigin {
                    subject: message.subject.into(),
                    import: request.import_number,
                    responders: import_path.responders,
                })
            }),
            ..PendingResponse::new(import.export, request.importer, message.reply())
        };
        let key = self.register_pending(router, pending)?;

        let reply = self.replies.subject(key);
        if is_pull {
            let (account, requester_reply) = self.replies.requester(key);
            imported_pulls::start_pull(router, &reply, account, requester_reply);
        }
        Some(reply)
    }

    /// Publishes a request in the exporting account, with the reply subject `reply` and the
    /// requester's details. Returns whether a service received it.
    fn forward_request(
        &mut self,
        router: &mut Router,
        request: &Request<'_>,
        reply: &[u8],
        import_path: &mut ImportPath<'_>,
    ) -> bool {
        let Request {
            import, message, ..
        } = *request;

        // The client controls its name and other strings in its details, so charge for their size.
        let requester = request.requester_details(import_path);
        let json = serde_json::to_vec(&requester).expect("plain data turns into JSON");
        let extra_bytes = json.len().saturating_sub(USUAL_REQUESTER_BYTES);
        router.charge(extra_bytes * cost::JSON_BYTE);
        if request.is_server_service {
            self.server_quota
                .deduct_extra(request.importer, extra_bytes);
        }

        // If the trace continues in the exporting account, other servers need a way back for their
        // events.
        let export = request.accounts.export(import.export);
        let allows_trace = export.is_some_and(|export| export.allow_trace);
        let crossing =
            import_path.cross(import.from, message.subject, request.subject, allows_trace);
        let mut reply_route = None;
        if import_path.journal.is_some() && router.interest.has_remote_interest() {
            reply_route = self.register_trace_events(router, request);
        }
        let headers = headers::with(message.headers(), REQUEST_INFO, &json);
        let headers = crossing
            .headers(&headers, reply_route.as_deref())
            .unwrap_or(headers);

        let mut reached = false;
        if crossing.proceeds
            && let Some(subject) = request.subject
        {
            let mut tail = Vec::with_capacity(reply.len() + headers.len() + message.tail.len());
            let line = write_tail(&mut tail, reply, &headers, message.payload());
            let tail = Bytes::from(tail);
            let shared = (tail.len() >= SHARED_TAIL_BYTES).then_some(&tail);
            let message = Message {
                subject,
                tail: &tail,
                line_len: to_u32(line.len()),
                reply_len: to_u32(reply.len()),
                header_len: Some(to_u32(headers.len())),
            };

            let api_role = router.links.api_role();
            if request.needs_role {
                message_origin::set_api_role(router, ApiRole::Imported);
            }
            reached = import_path.with_request(import, requester, |path| {
                self.route_across_accounts(
                    router,
                    Scope::served(import.from),
                    &message,
                    shared,
                    path,
                )
            });
            message_origin::set_api_role(router, api_role);
        }
        let may_respond = reached && crossing.is_delivered;
        import_path.end_crossing(crossing);

        // Remove the pending entry if no response will come. Report a failure only if there was no
        // service.
        if !may_respond
            && let Some(pending) = self.replies.take(import.from, reply)
            && !reached
        {
            self.report_failure(router, &pending, Failure::Unavailable);
        }
        reached
    }

    /// Registers a pending response for the trace events that other servers send about a request.
    /// Returns their destination in the exporting account.
    #[cold]
    fn register_trace_events(
        &mut self,
        router: &mut Router,
        request: &Request<'_>,
    ) -> Option<Vec<u8>> {
        let destination = TraceRequest::read(request.message.headers())?.destination?;
        let pending = PendingResponse {
            kind: ResponseKind::Stream,
            threshold: TRACE_EVENT_TIMEOUT,
            ..PendingResponse::new(request.import.export, request.importer, &destination)
        };
        self.register_reply(router, pending)
    }

    /// Registers a pending response, unless there are too many. Returns its subject.
    pub(super) fn register_reply(
        &mut self,
        router: &mut Router,
        pending: PendingResponse,
    ) -> Option<Vec<u8>> {
        let key = self.register_pending(router, pending)?;
        Some(self.replies.subject(key))
    }

    /// Registers a pending response, unless there are too many. Returns its key.
    fn register_pending(&mut self, router: &mut Router, pending: PendingResponse) -> Option<u32> {
        if self.announced.insert(pending.exporter) {
            router.expect_responses(pending.exporter, self.replies.prefix());
        }

        match self.replies.insert(pending, router.now()) {
            Ok(key) => Some(key),
            Err(rejected) => {
                self.counters.requests_rejected += 1;
                self.report_failure(router, &rejected, Failure::Unavailable);
                None
            }
        }
    }
}

impl Request<'_> {
    /// The details of the requester that the service receives.
    fn requester_details(&self, import_path: &ImportPath<'_>) -> ClientInfo {
        let import = self.import;

        let mut requester;
        if import_path.visited_exports.is_empty() {
            requester = (import_path.describe)(shared_detail(import));
        } else {
            // A later hop is made on behalf of the account that made the first hop.
            requester = import_path.requester.clone().unwrap_or_default();
            self.accounts
                .name(self.importer)
                .clone_into(&mut requester.service);
        }

        if self.message.reply().ends_with(FAST_BATCH_SUFFIX) {
            requester.reply = String::from_utf8_lossy(self.message.reply()).into_owned();
        }
        if self.must_add_server(import_path) {
            let full = (import_path.describe)(Detail::Full);
            requester.server = full.server;
            requester.cluster = full.cluster;
            requester.alternates = full.alternates;
        }
        requester
    }

    /// Whether the requester's server must be added to its details. The system account is entitled
    /// to it, and so is the service of an import that shares. Shared details already include it.
    fn must_add_server(&self, import_path: &ImportPath<'_>) -> bool {
        let is_entitled = self.import.share || self.import.from == self.accounts.system();
        let is_included = if import_path.visited_exports.is_empty() {
            self.import.share
        } else {
            import_path.shares_requester
        };
        is_entitled && !is_included
    }
}

/// How much of the requester an import reveals to the service, and to its latency measurements.
fn shared_detail(import: &ServiceImport) -> Detail {
    if import.share {
        Detail::Full
    } else {
        Detail::Minimal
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
    if let Some(call) = rest.strip_prefix(b"API.") {
        return Some(call);
    }

    let domain_len = memchr::memchr(b'.', rest)?;
    rest[domain_len + 1..].strip_prefix(b"API.")
}

/// Whether a JetStream request is handled by a stream or consumer itself.
fn is_for_stream_or_consumer(subject: &[u8]) -> bool {
    api_call(subject)
        .is_some_and(|call| call.starts_with(PULL_CALL) || call.starts_with(b"DIRECT.GET."))
}
