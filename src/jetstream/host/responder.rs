//! Sends the messages that do not come from a stream: responses that do not wait for the disk, and
//! advisories. Each account's frontend (which takes API requests) and each of its hosts (which run
//! streams) has one `Responder`. *Control path.*

use super::audit::{self, AuditedRequest, PendingAudits};
use super::requests::oversized_request_error;
use crate::advisory::{AUDIT_SUBJECT, Advisory, ClusterEvent, Origin};
use crate::api::{ApiCounts, Call, Kind, Server, may_add_history};
use crate::consumer::{Interest, Moment, Status};
use crate::errors::ApiError;
use crate::failures::{self, Failures};
use crate::history::{Actor, Event};
use crate::json::Time;
use crate::responses::{Response, ResponseQueue};
use crate::stream::{Outlet, Publication, error_response};
use std::borrow::Cow;
use std::sync::Arc;
use trunkline_base::budget::Meter;
use trunkline_base::clock::MonoTime;
use trunkline_base::secrets::Secrets;
use trunkline_log::Position;
use trunkline_protocols::events::client_info::{ClientInfo, REQUEST_INFO};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::reply::no_responders_headers;

#[derive(Debug)]
pub(super) struct Responder {
    pub(super) account: Box<str>,
    pub(super) server: Arc<Server>,
    /// The current time, which the owner sets each time it is called.
    pub(super) time: Moment,
    /// Generates names that are visible to clients.
    name_generator: Secrets,
    responses: ResponseQueue,
    pub(super) audits: PendingAudits,
    /// This responder's share of the account's request counts.
    pub(super) requests: ApiCounts,
    pub(super) failures: Failures,
    /// History events that do not wait for a stream's log.
    pub(super) events: Vec<Event>,
    /// Alerts for the operator.
    pub(super) alerts: Vec<String>,
    /// Meters the work of the responder's owner.
    pub(super) meter: Meter,
}

/// Specializes the server's settings for one account.
fn for_account(server: Arc<Server>, account: &str) -> Arc<Server> {
    let mut server = Arc::unwrap_or_clone(server);
    server.owners.account = account.into();
    server.ack_format = server.ack_format.for_account(&server.domain, account);
    Arc::new(server)
}

impl Responder {
    pub(super) fn new(account: &str, server: Arc<Server>, seed: u64) -> Responder {
        Responder {
            account: account.into(),
            server: for_account(server, account),
            time: Moment {
                now: MonoTime::ZERO,
                wall: 0,
            },
            name_generator: Secrets::from_seed(seed),
            responses: ResponseQueue::default(),
            audits: PendingAudits::default(),
            requests: ApiCounts::default(),
            failures: Failures::default(),
            events: Vec::new(),
            alerts: Vec::new(),
            meter: Meter::default(),
        }
    }

    pub(super) fn set_server(&mut self, server: &Arc<Server>) {
        self.server = for_account(Arc::clone(server), &self.account);
    }

    /// Returns a subject token that clients cannot guess.
    pub(super) fn next_secret(&mut self) -> String {
        self.name_generator.next_name()
    }

    pub(super) fn shrink(&mut self) {
        if self.responses.queued_bytes() == 0 {
            self.responses = ResponseQueue::default();
        }
    }

    /// Converts a request subject to its plain form, removing the server's domain if present.
    pub(super) fn without_domain<'a>(&self, subject: &'a [u8]) -> Cow<'a, [u8]> {
        let domain = self.server.domain.as_bytes();
        if !domain.is_empty()
            && let Some(rest) = subject.strip_prefix(b"$JS.")
            && let Some(rest) = rest.strip_prefix(domain)
            && let Some(suffix) = rest.strip_prefix(b".API.")
        {
            return [b"$JS.API.", suffix].concat().into();
        }
        subject.into()
    }

    /// Sends a response to a client. Does nothing if the reply subject is empty.
    pub(super) fn respond(&mut self, reply: &[u8], headers: &[u8], payload: &[u8]) {
        self.respond_to_call(None, reply, headers, payload);
    }

    /// Like `respond`, for a response that a stream has prepared.
    pub(super) fn respond_with(&mut self, response: Response<'_>) {
        self.respond(response.subject, response.headers, response.payload);
    }

    /// Like `respond`, for a parsed request. If the response is an error, it is counted for the
    /// request's stream.
    pub(super) fn respond_to_call(
        &mut self,
        call: Option<&Call<'_>>,
        reply: &[u8],
        headers: &[u8],
        payload: &[u8],
    ) {
        if let Some(failure) = failures::from_response(audit::strip_ticket(reply), headers, payload)
        {
            self.failures.add(match call {
                Some(call) => failures::attribute_to_call(failure, call),
                None => failure,
            });
        }
        self.send(reply, headers, payload);
    }

    /// Sends a response whose failure, if any, has already been counted.
    pub(super) fn send(&mut self, reply: &[u8], headers: &[u8], payload: &[u8]) {
        if reply.is_empty() {
            return;
        }
        if audit::is_ticket(reply) {
            return self.finish_audit(reply, b"", payload);
        }

        let response = Response {
            subject: reply,
            headers,
            payload,
        };
        self.meter.count(response.cost());
        self.responses.push(Position::default(), response);
    }

    /// Responds as if the message's subject had no subscriber.
    pub(super) fn send_no_responders(&mut self, message: &Publication<'_>) {
        let headers = no_responders_headers(message.subject.as_bytes());
        let subject = self.without_domain(message.subject.as_bytes());
        self.respond_to_call(Call::parse(&subject).as_ref(), message.reply, &headers, b"");
    }

    /// Notifies the client of a pull request that the leader has changed, so it must pull again.
    pub(super) fn end_pull(&mut self, reply: &[u8]) {
        self.respond(reply, Status::LeadershipChange.to_string().as_bytes(), b"");
    }

    /// Responds to an API request with an error.
    pub(super) fn reject(&mut self, call: &Call<'_>, reply: &[u8], error: ApiError) {
        self.count_rejections(call, 1);
        self.respond_to_call(Some(call), reply, b"", &error_response(call, error));
    }

    /// Rejects a request that is too large. It counts as one request, whatever its kind.
    pub(super) fn reject_oversized(&mut self, call: &Call<'_>, reply: &[u8]) {
        self.requests.total += 1;
        self.requests.errors += 1;
        let payload = error_response(call, oversized_request_error());
        self.respond_to_call(Some(call), reply, b"", &payload);
    }

    pub(super) fn count_rejections(&mut self, call: &Call<'_>, count: u64) {
        self.requests.errors += count;
        // Message gets count as requests only if they are rejected.
        self.requests.total += u64::from(call.kind == Kind::MessageGet && count > 0);
    }

    /// Publishes an advisory if it has a subscriber.
    pub(super) fn publish_advisory(&mut self, advisory: &Advisory<'_>, clients: &mut dyn Interest) {
        if clients.exists(advisory.subject().as_bytes()) {
            self.send_advisory(advisory);
        }
    }

    pub(super) fn send_advisory(&mut self, advisory: &Advisory<'_>) {
        let id = self.name_generator.next_name();
        let payload = advisory.payload(&self.origin(&id), self.server.max_payload);
        self.send(advisory.subject().as_bytes(), b"", &payload);
    }

    /// The payload of a leadership advisory. The version for the system account includes the
    /// account's name.
    pub(super) fn cluster_advisory(
        &mut self,
        event: &ClusterEvent<'_>,
        is_for_system: bool,
    ) -> Vec<u8> {
        let id = self.name_generator.next_name();
        let account = if is_for_system { &*self.account } else { "" };
        event.payload(&self.origin(&id), "", account)
    }

    /// The fields that all advisories have.
    fn origin<'a>(&'a self, id: &'a str) -> Origin<'a> {
        Origin {
            id,
            time: Time::since_epoch(self.time.wall),
            domain: &self.server.domain,
            account: &self.account,
        }
    }

    /// Raises an alert about a stream for the operator.
    pub(super) fn raise_alert(&mut self, stream: &str, problem: &str) {
        let text = format!("Stream {stream:?} of account {:?} {problem}", self.account);
        self.alerts.push(text);
    }

    /// Drains all queued responses into `outlet`.
    #[inline]
    pub(super) fn drain(&mut self, outlet: &mut impl Outlet) {
        if !self.failures.is_empty() {
            for failure in self.failures.take() {
                outlet.count_failure(failure);
            }
        }
        if !self.events.is_empty() {
            for event in std::mem::take(&mut self.events) {
                outlet.record_event(event);
            }
        }

        while let Some(response) = self.responses.pop(Position::default()) {
            outlet.send(&response.into());
        }
        self.responses.shrink();
    }
}

impl Responder {
    /// The requesting client, if the request needs an audit advisory.
    pub(super) fn audit_client(
        &self,
        call: &Call<'_>,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) -> Option<Box<ClientInfo>> {
        let is_audited = call.is_counted() && clients.exists(AUDIT_SUBJECT.as_bytes());
        is_audited.then(|| Box::new(self.identify_client(message.headers, clients)))
    }

    /// The requesting client, if the request can add an event to the history.
    pub(super) fn actor(
        &self,
        message: &Publication<'_>,
        clients: &dyn Interest,
    ) -> Option<Box<Actor>> {
        may_add_history(message.subject.as_bytes())
            .then(|| Box::new(Actor::from(&self.identify_client(message.headers, clients))))
    }

    /// The destination for a request's response: its reply subject, or, if the request is audited,
    /// a ticket (a pseudo-subject that identifies the request and contains its reply subject).
    pub(super) fn response_subject<'a>(
        &mut self,
        message: &Publication<'a>,
        audited: Option<&ClientInfo>,
    ) -> Cow<'a, [u8]> {
        let Some(client) = audited else {
            return message.reply.into();
        };
        let to_string = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let audited = AuditedRequest {
            subject: to_string(&self.without_domain(message.subject.as_bytes())),
            request: to_string(message.payload),
            client: client.clone(),
        };
        self.audits.add(audited, message.reply).into()
    }

    /// Identifies the requesting client.
    fn identify_client(&self, header_block: &[u8], clients: &dyn Interest) -> ClientInfo {
        let from_header = || {
            let mut headers = headers::iter(header_block);
            let (_, info) = headers.find(|(name, _)| *name == REQUEST_INFO.as_bytes())?;
            serde_json::from_slice(info).ok()
        };
        let mut client = clients.requester().or_else(from_header).unwrap_or_default();
        if client.account.is_empty() {
            // The request comes from a mirror or a source, not from a client.
            client.account = self.account.to_string();
        } else if *client.account != *self.account {
            // The request came through an import.
            client.service = self.account.to_string();
            client.server.clone_from(&self.server.name);
        }
        client
    }

    /// Sends a response to the requesting client, and publishes its audit advisory.
    pub(super) fn finish_audit(&mut self, ticket: &[u8], headers: &[u8], payload: &[u8]) {
        let (digits, reply) = audit::split_ticket(ticket);
        self.send(reply, headers, payload);
        let Some(audited) = self.audits.take(digits) else {
            return;
        };
        let server = self.server.name.clone();
        self.send_advisory(&Advisory::Request {
            server: &server,
            client: &audited.client,
            subject: &audited.subject,
            request: &audited.request,
            response: &String::from_utf8_lossy(payload),
        });
    }
}
