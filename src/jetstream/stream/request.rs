//! A request to a stream: how its body is read, and how it is refused. *Control path, but for
//! direct gets.*

use crate::api::{self, Call, Kind, MessageRequest, Purged, Server, Success, needs_higher_level};
use crate::errors::{self, ApiError};
use crate::json::{self, UnknownFields};
use serde::de::DeserializeOwned;
use std::fmt::Debug;

pub const NO_RESPONDERS: &[u8] = b"NATS/1.0 503\r\n\r\n";
pub(super) const TOO_MANY_REQUESTS: &[u8] = b"NATS/1.0 429 Too Many Requests\r\n\r\n";

/// A request to a stream, and the subject for its answer.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub call: Call<'a>,
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub body: &'a [u8],
}

impl Request<'_> {
    /// The body of a request that may have none.
    pub(super) fn options<T: DeserializeOwned + Default>(
        &self,
        server: &Server,
    ) -> Result<T, ApiError> {
        check_level(self)?;
        match json::has_options(self.body) {
            true => self.read(server),
            false => Ok(T::default()),
        }
    }

    /// The body of a request that must have one.
    pub(super) fn needed<T: DeserializeOwned>(&self, server: &Server) -> Result<T, ApiError> {
        check_level(self)?;
        if json::is_empty(self.body) {
            return Err(errors::BAD_REQUEST);
        }
        self.read(server)
    }

    pub(super) fn read<T: DeserializeOwned>(&self, server: &Server) -> Result<T, ApiError> {
        json::read(self.body, server.unknown_fields).map_err(|text| errors::INVALID_JSON.with(text))
    }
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
pub(super) fn direct_request(request: &Request<'_>) -> Result<MessageRequest, &'static str> {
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
