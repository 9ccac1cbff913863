//! Sends the messages that do not come from a stream: responses that do not wait for the disk, and
//! advisories. Each account's frontend (which takes API requests) and each of its hosts (which run
//! streams) has one `Responder`. *Control path.*

use super::audit::{self, Audited, Audits, DIGITS, TICKET};
use crate::advisory::{AUDIT_SUBJECT, Advisory, ClusterEvent, Origin};
use crate::answers::{Answer, Answers};
use crate::api::{ApiCounts, Call, Kind, Server, may_enter_history};
use crate::consumer::{Interest, Moment};
use crate::errors::ApiError;
use crate::failures::{self, Failures};
use crate::history::{Actor, Event};
use crate::json::Time;
use crate::stream::{Outlet, Publication, refusal};
use std::borrow::Cow;
use std::sync::Arc;
use trunkline_base::budget::Meter;
use trunkline_base::clock::Now;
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
    names: Secrets,
    answers: Answers,
    pub(super) audits: Audits,
    /// This responder's share of the account's request counts.
    pub(super) requests: ApiCounts,
    pub(super) failures: Failures,
    /// History events that do not wait for a stream's log.
    pub(super) events: Vec<Event>,
    /// Alerts for the operator.
    pub(super) troubles: Vec<String>,
    /// Meters the work of the responder's owner.
    pub(super) meter: Meter,
}

/// Specializes the server's settings for one account.
fn of_account(server: Arc<Server>, account: &str) -> Arc<Server> {
    let mut server = Arc::unwrap_or_clone(server);
    server.owners.account = account.into();
    server.ack_form = server.ack_form.of_account(&server.domain, account);
    Arc::new(server)
}

impl Responder {
    pub(super) fn new(account: &str, server: Arc<Server>, seed: u64) -> Responder {
        Responder {
            account: account.into(),
            server: of_account(server, account),
            time: Moment {
                now: Now::ZERO,
                wall: 0,
            },
            names: Secrets::from_seed(seed),
            answers: Answers::default(),
            audits: Audits::default(),
            requests: ApiCounts::default(),
            failures: Failures::default(),
            events: Vec::new(),
            troubles: Vec::new(),
            meter: Meter::default(),
        }
    }

    pub(super) fn set_server(&mut self, server: &Arc<Server>) {
        self.server = of_account(Arc::clone(server), &self.account);
    }

    pub(super) fn shrink(&mut self) {
        if self.answers.bytes() == 0 {
            self.answers = Answers::default();
        }
    }

    /// Converts a request subject to its plain form, removing the server's domain if present.
    pub(super) fn without_domain<'a>(&self, subject: &'a [u8]) -> Cow<'a, [u8]> {
        let domain = self.server.domain.as_bytes();
        let rest = subject.strip_prefix(b"$JS.").filter(|_| !domain.is_empty());
        match rest.and_then(|rest| rest.strip_prefix(domain)?.strip_prefix(b".API.")) {
            Some(asked) => [b"$JS.API.", asked].concat().into(),
            None => subject.into(),
        }
    }

    /// Sends a response to a client. Does nothing if the reply subject is empty.
    pub(super) fn answer(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        self.answer_call(None, to, headers, payload);
    }

    /// Like `answer`, for a parsed request. If the response is an error, it is counted for the
    /// request's stream.
    pub(super) fn answer_call(
        &mut self,
        call: Option<&Call<'_>>,
        to: &[u8],
        headers: &[u8],
        payload: &[u8],
    ) {
        if let Some(failure) = failures::of_answer(audit::reply_in(to), headers, payload) {
            self.failures.add(match call {
                Some(call) => failures::of_call(failure, call),
                None => failure,
            });
        }
        self.send(to, headers, payload);
    }

    /// Sends a response whose failure, if any, has already been counted.
    fn send(&mut self, to: &[u8], headers: &[u8], payload: &[u8]) {
        if to.is_empty() {
            return;
        }
        if audit::is_ticket(to) {
            return self.end_audit(to, b"", payload);
        }
        let answer = Answer {
            to,
            headers,
            payload,
        };
        self.meter.count(answer.price());
        self.answers.push(Position::default(), answer);
    }

    /// Responds as if the message's subject had no subscriber.
    pub(super) fn no_responders(&mut self, message: &Publication<'_>) {
        let headers = no_responders_headers(message.subject.as_bytes());
        let subject = self.without_domain(message.subject.as_bytes());
        self.answer_call(Call::of(&subject).as_ref(), message.reply, &headers, b"");
    }

    /// Responds to an API request with an error.
    pub(super) fn refuse(&mut self, call: &Call<'_>, to: &[u8], error: ApiError) {
        self.count_refusals(call, 1);
        self.answer_call(Some(call), to, b"", &refusal(call, error));
    }

    pub(super) fn count_refusals(&mut self, call: &Call<'_>, count: u64) {
        self.requests.errors += count;
        // Message gets count as requests only if they are rejected.
        self.requests.total += u64::from(call.kind == Kind::MessageGet && count > 0);
    }

    /// Publishes an advisory if it has a subscriber.
    pub(super) fn tell(&mut self, advisory: &Advisory<'_>, clients: &mut dyn Interest) {
        if clients.exists(advisory.subject().as_bytes()) {
            self.send_advisory(advisory);
        }
    }

    pub(super) fn send_advisory(&mut self, advisory: &Advisory<'_>) {
        let id = self.names.name();
        let origin = Origin {
            id: &id,
            time: Time::since_epoch(self.time.wall),
            domain: &self.server.domain,
        };
        let payload = advisory.payload(&origin, self.server.max_payload);
        self.send(advisory.subject().as_bytes(), b"", &payload);
    }

    /// The payload of a leadership advisory. The version for the system account includes the
    /// account's name.
    pub(super) fn cluster_advisory(
        &mut self,
        event: &ClusterEvent<'_>,
        is_for_system: bool,
    ) -> Vec<u8> {
        let origin = Origin {
            id: &self.names.name(),
            time: Time::since_epoch(self.time.wall),
            domain: &self.server.domain,
        };
        event.payload(&origin, "", if is_for_system { &self.account } else { "" })
    }

    /// Raises an alert about a stream for the operator.
    pub(super) fn report(&mut self, stream: &str, what: &str) {
        let text = format!("Stream {stream:?} of account {:?} {what}", self.account);
        self.troubles.push(text);
    }

    /// Drains all queued responses into `outlet`.
    #[inline]
    pub(super) fn drain(&mut self, outlet: &mut impl Outlet) {
        if !self.failures.is_empty() {
            let failures = self.failures.take();
            failures.into_iter().for_each(|one| outlet.count(one));
        }
        if !self.events.is_empty() {
            let events = std::mem::take(&mut self.events);
            events.into_iter().for_each(|event| outlet.record(event));
        }
        while let Some(answer) = self.answers.pop(Position::default()) {
            outlet.send(&answer.into());
        }
        self.answers.shrink();
    }
}

impl Responder {
    /// The requesting client, if the request needs an audit advisory.
    pub(super) fn audited_client(
        &self,
        call: &Call<'_>,
        message: &Publication<'_>,
        clients: &mut dyn Interest,
    ) -> Option<Box<ClientInfo>> {
        let is_audited = call.is_counted() && clients.exists(AUDIT_SUBJECT.as_bytes());
        is_audited.then(|| Box::new(self.client_of(message.headers, clients)))
    }

    /// The requesting client, if the request can add an event to the history.
    pub(super) fn actor(
        &self,
        message: &Publication<'_>,
        clients: &dyn Interest,
    ) -> Option<Box<Actor>> {
        may_enter_history(message.subject.as_bytes())
            .then(|| Box::new(Actor::from(&self.client_of(message.headers, clients))))
    }

    /// The destination for a request's response: its reply subject, or, if the request is audited,
    /// a ticket (a pseudo-subject that identifies the request and contains its reply subject).
    pub(super) fn reply_to<'a>(
        &mut self,
        message: &Publication<'a>,
        audited: Option<&ClientInfo>,
    ) -> Cow<'a, [u8]> {
        let Some(client) = audited else {
            return message.reply.into();
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let audited = Audited {
            subject: text(&self.without_domain(message.subject.as_bytes())),
            request: text(message.payload),
            client: client.clone(),
        };
        self.audits.add(audited, message.reply).into()
    }

    /// Identifies the requesting client.
    fn client_of(&self, block: &[u8], clients: &dyn Interest) -> ClientInfo {
        let imported = || {
            let mut headers = headers::iter(block);
            let (_, info) = headers.find(|(name, _)| *name == REQUEST_INFO.as_bytes())?;
            serde_json::from_slice(info).ok()
        };
        let mut client = clients.requester().or_else(imported).unwrap_or_default();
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
    pub(super) fn end_audit(&mut self, ticket: &[u8], headers: &[u8], payload: &[u8]) {
        let (number, reply) = ticket[TICKET.len()..].split_at(DIGITS);
        self.send(reply, headers, payload);
        let Some(audited) = self.audits.take(number) else {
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
