//! Requests to a stream: their checks in nats-server's order. *Control path, but for direct gets.*

use super::Stream;
use super::jobs::Job;
use super::readers::{DirectGet, Get, Search, Show, filter};
use super::retention::{Delete, Purge};
use crate::api::{
    self, Call, DeletionRequest, InfoRequest, Kind, MessageRequest, PurgeRequest, Purged, Success,
    needs_higher_level,
};
use crate::config::Storage;
use crate::consumer::{Consumer, Interest, Moment};
use crate::errors::{self, ApiError};
use crate::json::{self, UnknownFields};
use serde::de::DeserializeOwned;
use trunkline_log::{Filter, Removal, Sequence};

pub(super) const TOO_MANY_REQUESTS: &[u8] = b"NATS/1.0 429 Too Many Requests\r\n\r\n";

/// A request to a stream, and the subject for its answer.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub call: Call<'a>,
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub body: &'a [u8],
}

impl Stream {
    /// Takes a request. Its answer may need further slices of [`Stream::run`].
    pub fn request(&mut self, request: &Request<'_>, time: Moment, interest: &mut dyn Interest) {
        self.time = time;
        let kind = request.call.kind;
        let is_too_busy = self
            .jobs
            .is_too_busy_for(request.reply.len() + request.body.len());
        if !request.call.is_of_asset() {
            self.log.confirm_lead();
        }
        let result = match kind {
            Kind::DirectGet | Kind::DirectGetLast if is_too_busy => {
                return self.inform(request.reply, TOO_MANY_REQUESTS, b"");
            }
            Kind::DirectGet | Kind::DirectGetLast => return self.get_directly(request),
            _ if is_too_busy && self.may_wait(request) => Err(errors::STREAM_TOO_MANY_REQUESTS),
            _ if saves_state(kind) && self.is_disk_behind(false) => {
                Err(errors::STREAM_TOO_MANY_REQUESTS)
            }
            Kind::StreamInfo => self.show(request),
            Kind::StreamPurge => self.purge(request),
            Kind::MessageGet => self.get(request),
            Kind::Snapshot => self.begin_snapshot(request),
            Kind::MessageDelete => self.delete_message(request),
            // The catalog answers those that are not about consumers.
            _ => self.consumer_request(request, interest),
        };
        if let Err(error) = result {
            self.refuse(request.reply, error, |error| refusal(&request.call, error));
        }
    }

    /// Refuses a request with the payload that `write` makes.
    pub(super) fn refuse(
        &mut self,
        to: &[u8],
        error: ApiError,
        write: impl FnOnce(ApiError) -> Vec<u8>,
    ) {
        // nats-server does not count this one.
        self.replies.refusals += u64::from(error.err_code != errors::SEQUENCE_NOT_FOUND.err_code);
        self.inform(to, b"", &write(error));
    }

    /// Answers the client whose request has created or updated the stream. `is_change`: the
    /// answer says that the request has had an effect.
    pub fn announce(&mut self, call: &Call<'_>, reply: &[u8], is_change: bool, time: Moment) {
        self.time = time;
        let mut show = Show::new(reply, call.kind, call.answer, &InfoRequest::default());
        show.did_create = is_change && call.kind == Kind::StreamCreate;
        self.begin_showing(show);
    }

    fn show(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let options: InfoRequest = self.options(request)?;
        let (call, reply) = (&request.call, request.reply);
        let show = Show::new(reply, call.kind, call.answer, &options);
        self.begin_showing(show);
        Ok(())
    }

    fn purge(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let options: PurgeRequest = self.options(request)?;
        if options.sequence > 0 && options.keep > 0 {
            return Err(errors::BAD_REQUEST);
        }
        if self.config.sealed {
            return Err(errors::STREAM_SEALED);
        }
        if self.config.deny_purge {
            return Err(errors::STREAM_PURGE_FAILED.with("stream purge not permitted"));
        }
        let filter = match &*options.filter {
            "" => Some(Filter::all()),
            subject => filter(subject),
        };
        let to = (request.reply.into(), request.call.answer);
        // No message has a subject that is none, and none is before the first.
        let (filter, sequence) = match filter {
            Some(filter) => (filter, options.sequence),
            None => (Filter::all(), 1),
        };
        let purge = Purge::new(&mut self.log, filter, sequence, options.keep, to);
        self.begin(Job::Purge(Box::new(purge)));
        Ok(())
    }

    fn get(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let wanted: MessageRequest = self.needed(request)?;
        let has_batch = wanted.batch > 0 || wanted.max_bytes > 0;
        let is_empty = wanted.is_empty() || !wanted.multi_last.is_empty();
        if has_batch || wanted.is_contradictory() || is_empty {
            return Err(errors::BAD_REQUEST);
        }
        let get = Get {
            search: Search::new(&wanted),
            no_headers: wanted.no_headers,
            to: request.reply.into(),
            answer: request.call.answer,
        };
        self.begin(Job::Get(Box::new(get)));
        Ok(())
    }

    fn delete_message(&mut self, request: &Request<'_>) -> Result<(), ApiError> {
        let unwanted: DeletionRequest = self.needed(request)?;
        if self.config.sealed {
            return Err(errors::STREAM_SEALED);
        }
        if self.config.deny_delete {
            return Err(errors::STREAM_MSG_DELETE_FAILED.with("message delete not permitted"));
        }
        let how = match unwanted.no_erase {
            true => Removal::Plain,
            false => Removal::Erase,
        };
        self.begin(Job::Delete(Box::new(Delete {
            sequence: unwanted.sequence,
            how,
            to: request.reply.into(),
            answer: request.call.answer,
        })));
        Ok(())
    }

    /// Why a message cannot be deleted. nats-server has other errors beyond the ends of its files.
    pub(super) fn nothing_to_delete(&self, sequence: Sequence) -> ApiError {
        let (state, failed) = (self.state(), errors::STREAM_MSG_DELETE_FAILED);
        match self.config.storage {
            Storage::File if sequence > state.last => failed.with("stream store EOF"),
            Storage::File if sequence < state.first => failed.with("no message found"),
            _ => errors::SEQUENCE_NOT_FOUND.with(sequence),
        }
    }

    fn get_directly(&mut self, request: &Request<'_>) {
        match direct_request(request) {
            Ok(wanted) => {
                let get = DirectGet::new(request.reply, &wanted, &self.log);
                self.begin(Job::DirectGet(Box::new(get)));
            }
            Err(status) => {
                let headers = format!("NATS/1.0 {status}\r\n\r\n");
                self.inform(request.reply, headers.as_bytes(), b"");
            }
        }
    }

    /// The body of a request that may have none.
    pub(super) fn options<T: DeserializeOwned + Default>(
        &self,
        request: &Request<'_>,
    ) -> Result<T, ApiError> {
        check_level(request)?;
        match json::has_options(request.body) {
            true => self.read(request.body),
            false => Ok(T::default()),
        }
    }

    /// The body of a request that must have one.
    pub(super) fn needed<T: DeserializeOwned>(&self, request: &Request<'_>) -> Result<T, ApiError> {
        check_level(request)?;
        if json::is_empty(request.body) {
            return Err(errors::BAD_REQUEST);
        }
        self.read(request.body)
    }

    pub(super) fn read<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, ApiError> {
        json::read(body, self.server.unknown_fields).map_err(|text| errors::INVALID_JSON.with(text))
    }

    /// Whether a request may become a job.
    fn may_wait(&self, request: &Request<'_>) -> bool {
        match request.call.kind {
            Kind::StreamInfo => json::has_options(request.body),
            Kind::StreamPurge | Kind::MessageGet | Kind::MessageDelete => true,
            Kind::ConsumerCreate | Kind::DurableCreate | Kind::ConsumerReset => true,
            Kind::ConsumerInfo => {
                let consumer = self.consumers.get(request.call.consumer);
                consumer.is_some_and(|consumer| !consumer.is_prepared())
            }
            Kind::ConsumerList => !self.consumers.iter().all(Consumer::is_prepared),
            _ => false,
        }
    }
}

/// Whether a request adds a whole state of a consumer to the log, which may be large.
fn saves_state(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::ConsumerCreate
            | Kind::DurableCreate
            | Kind::ConsumerPause
            | Kind::ConsumerReset
            | Kind::Snapshot
    )
}

pub(super) fn check_level(request: &Request<'_>) -> Result<(), ApiError> {
    match needs_higher_level(request.headers) {
        true => Err(errors::REQUIRED_API_LEVEL),
        false => Ok(()),
    }
}

/// The answer to a request that a stream or the catalog refuses.
pub fn refusal(call: &Call<'_>, error: ApiError) -> Vec<u8> {
    match call.kind {
        Kind::StreamInfo => api::answer(call.answer, Err::<api::Info, _>(error)),
        Kind::StreamPurge => api::answer(call.answer, Err::<Purged, _>(error)),
        Kind::StreamNames => api::answer(call.answer, Err::<api::List<String>, _>(error)),
        Kind::StreamList => {
            let none = api::List::<String> {
                streams: Some(Vec::new()),
                ..api::List::default()
            };
            api::write(call.answer, Some(error), none)
        }
        Kind::ConsumerNames | Kind::ConsumerList => {
            api::answer(call.answer, Err::<api::ConsumerList<String>, _>(error))
        }
        Kind::Restore => api::answer(call.answer, Err::<api::RestoreShown, _>(error)),
        Kind::ConsumerPause => api::answer(call.answer, Err::<api::Paused, _>(error)),
        Kind::ConsumerReset => api::answer(call.answer, Err::<api::Reset, _>(error)),
        _ => api::answer(call.answer, Err::<Success, _>(error)),
    }
}

/// What a direct get wants, or the status that refuses it.
fn direct_request(request: &Request<'_>) -> Result<MessageRequest, &'static str> {
    if needs_higher_level(request.headers) {
        return Err("412 Required Api Level");
    }
    let is_last = request.call.kind == Kind::DirectGetLast;
    if request.body.is_empty() && !is_last {
        return Err("408 Empty Request");
    }
    let read = json::read(request.body, UnknownFields::Ignore);
    let mut wanted: MessageRequest = read.map_err(|_| "408 Malformed Request")?;
    if is_last {
        // The subject says it all.
        let options = MessageRequest {
            no_headers: wanted.no_headers,
            max_bytes: wanted.max_bytes,
            ..MessageRequest::default()
        };
        let subject = std::str::from_utf8(request.call.rest).map_err(|_| "408 Bad Request")?;
        if wanted != options {
            return Err("408 Bad Request");
        }
        wanted.last = subject.to_owned();
        return Ok(wanted);
    }
    if wanted.is_empty() {
        return Err("408 Empty Request");
    }
    let has_last = !wanted.last.is_empty();
    let has_lasts = !wanted.multi_last.is_empty();
    let is_bad = wanted.is_contradictory()
        || (has_last && (wanted.batch > 0 || has_lasts))
        || (has_lasts && !wanted.next.is_empty())
        || (wanted.up_to_seq > 0 && wanted.up_to_time.is_some());
    if is_bad {
        return Err("408 Bad Request");
    }
    Ok(wanted)
}
