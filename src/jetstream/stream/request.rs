//! Parses the body of a request to a stream, and builds its error responses. *Control path, except
//! for direct gets.*

use crate::api::{
    self, Call, ConsumerRequest, DeletionRequest, InfoRequest, Kind, MessageRequest, NamesRequest,
    PauseRequest, PurgeRequest, PurgeResponse, Server, StatusRequest, Success, UnpinRequest,
    requires_higher_level, serialize_response,
};
use crate::errors::{self, ApiError};
use crate::json::{self, UnknownFields};
use serde::de::DeserializeOwned;
use std::fmt::Debug;

pub const NO_RESPONDERS: &[u8] = b"NATS/1.0 503\r\n\r\n";
pub(super) const TOO_MANY_REQUESTS: &[u8] = b"NATS/1.0 429 Too Many Requests\r\n\r\n";

/// A request to a stream, with its reply subject.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub call: Call<'a>,
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub body: &'a [u8],
}

impl Request<'_> {
    /// Returns the error for a request to a stream that does not exist. nats-server validates most
    /// requests before it looks up the stream, so a validation error takes precedence. In a
    /// cluster, it does so for fewer kinds of request.
    pub fn missing_stream_error(&self, server: &Server, is_in_cluster: bool) -> ApiError {
        let checked = match self.call.kind {
            Kind::ConsumerCreate | Kind::DurableCreate => {
                self.parse_consumer_request(server, is_in_cluster).map(drop)
            }
            Kind::ConsumerNames | Kind::ConsumerList => {
                self.optional_body::<NamesRequest>(server).map(drop)
            }
            Kind::ConsumerInfo => self.wants_status().map(drop),
            Kind::ConsumerDelete => self.check_empty_body(),
            Kind::ConsumerPause => self.optional_body::<PauseRequest>(server).map(drop),
            Kind::Backup if json::is_empty(self.body) => Err(errors::BAD_REQUEST),
            // The remaining kinds are validated first only on a standalone server.
            _ if is_in_cluster => Ok(()),
            Kind::StreamInfo => self.optional_body::<InfoRequest>(server).map(drop),
            Kind::StreamPurge => self.parse_purge(server).map(drop),
            Kind::MessageGet => self.parse_message_request(server).map(drop),
            Kind::MessageDelete => self.required_body::<DeletionRequest>(server).map(drop),
            Kind::ConsumerUnpin => self.parse_unpin(server).map(drop),
            _ => Ok(()),
        };
        checked.err().unwrap_or(errors::STREAM_NOT_FOUND)
    }

    pub(super) fn parse_consumer_request(
        &self,
        server: &Server,
        is_in_cluster: bool,
    ) -> Result<ConsumerRequest, ApiError> {
        let mut parsed: ConsumerRequest = self.parse_body(server)?;
        check_api_level(self)?;
        set_consumer_name(self, &mut parsed)?;
        if parsed.config.num_replicas > 1 && !is_in_cluster {
            Err(errors::STREAM_REPLICAS_NOT_SUPPORTED)
        } else {
            Ok(parsed)
        }
    }

    /// Whether a consumer info request asks for the Trunkline status, which is the only option of
    /// such a request.
    pub(super) fn wants_status(&self) -> Result<bool, ApiError> {
        let parsed = if json::is_empty(self.body) {
            StatusRequest::default()
        } else {
            json::read(self.body, UnknownFields::Reject).map_err(|_| errors::NOT_EMPTY_REQUEST)?
        };
        check_api_level(self)?;
        Ok(parsed.trunkline)
    }

    pub(super) fn parse_unpin(&self, server: &Server) -> Result<UnpinRequest, ApiError> {
        check_api_level(self)?;
        let unpin: UnpinRequest = self.parse_body(server)?;
        if unpin.group.is_empty() {
            Err(errors::INVALID_JSON.with("consumer group not specified"))
        } else {
            Ok(unpin)
        }
    }

    fn parse_purge(&self, server: &Server) -> Result<PurgeRequest, ApiError> {
        let options: PurgeRequest = self.optional_body(server)?;
        options.check()?;
        Ok(options)
    }

    /// Parses the body of `STREAM.MSG.GET`.
    pub(super) fn parse_message_request(
        &self,
        server: &Server,
    ) -> Result<MessageRequest, ApiError> {
        let parsed: MessageRequest = self.required_body(server)?;
        let has_batch = parsed.batch > 0 || parsed.max_bytes > 0;
        let lacks_single_selector = parsed.is_empty() || !parsed.multi_last.is_empty();
        if has_batch || parsed.is_contradictory() || lacks_single_selector {
            Err(errors::BAD_REQUEST)
        } else {
            Ok(parsed)
        }
    }

    /// Checks a request that must have no body.
    pub(super) fn check_empty_body(&self) -> Result<(), ApiError> {
        check_api_level(self)?;
        if json::is_empty(self.body) {
            Ok(())
        } else {
            Err(errors::NOT_EMPTY_REQUEST)
        }
    }

    /// Parses an optional request body.
    pub(super) fn optional_body<T: DeserializeOwned + Default>(
        &self,
        server: &Server,
    ) -> Result<T, ApiError> {
        check_api_level(self)?;
        if json::has_options(self.body) {
            self.parse_body(server)
        } else {
            Ok(T::default())
        }
    }

    /// Parses a required request body.
    pub(super) fn required_body<T: DeserializeOwned>(
        &self,
        server: &Server,
    ) -> Result<T, ApiError> {
        check_api_level(self)?;
        if json::is_empty(self.body) {
            return Err(errors::BAD_REQUEST);
        }
        self.parse_body(server)
    }

    pub(super) fn parse_body<T: DeserializeOwned>(&self, server: &Server) -> Result<T, ApiError> {
        json::read(self.body, server.unknown_fields).map_err(|text| errors::INVALID_JSON.with(text))
    }
}

/// Sets the consumer's name from the request's subject, and checks that subject and body agree.
fn set_consumer_name(request: &Request<'_>, parsed: &mut ConsumerRequest) -> Result<(), ApiError> {
    let call = &request.call;
    let rest = std::str::from_utf8(call.rest).unwrap_or_default();
    // The rest of the subject is `NAME.FILTER`, `NAME` or empty.
    let (name, filter) = rest.split_once('.').unwrap_or((rest, ""));

    let config = &mut parsed.config;
    let is_durable = call.kind == Kind::DurableCreate;
    let name = match (is_durable, name) {
        (true, _) => call.consumer.to_owned(),
        (false, "") => config.name.clone(),
        (false, name) => name.to_owned(),
    };

    if call.stream != parsed.stream {
        return Err(errors::STREAM_MISMATCH);
    }
    if name.contains(['/', '\\']) {
        return Err(errors::CONSUMER_NAME_CONTAINS_PATH_SEPARATORS);
    }

    let durable = &config.durable;
    if is_durable && durable.is_empty() {
        return Err(errors::CONSUMER_DURABLE_NAME_NOT_SET);
    }
    let has_name = is_durable || !rest.is_empty();
    if has_name && !durable.is_empty() && *durable != name {
        return Err(errors::CONSUMER_DURABLE_NAME_NOT_MATCH_SUBJECT);
    }
    if !has_name && !durable.is_empty() {
        return Err(errors::CONSUMER_EPHEMERAL_WITH_DURABLE_NAME);
    }
    config.name = name;

    if !filter.is_empty() && !config.filter_subjects.is_empty() {
        return Err(errors::CONSUMER_MULTIPLE_FILTERS_NOT_ALLOWED);
    }
    if !filter.is_empty() && config.filter_subject != filter {
        return Err(errors::CONSUMER_CREATE_FILTER_SUBJECT_MISMATCH);
    }
    Ok(())
}

pub(super) fn check_api_level(request: &Request<'_>) -> Result<(), ApiError> {
    if requires_higher_level(request.headers) {
        Err(errors::REQUIRED_API_LEVEL)
    } else {
        Ok(())
    }
}

/// Builds the error response for a request that a stream or the catalog (the account's list of
/// streams) rejects.
pub fn error_response(call: &Call<'_>, error: ApiError) -> Vec<u8> {
    let response_type = call.response_type;
    match call.kind {
        Kind::StreamInfo => serialize_response::<api::Info>(response_type, Err(error)),
        Kind::StreamPurge => serialize_response::<PurgeResponse>(response_type, Err(error)),
        Kind::StreamNames => serialize_response::<api::List<String>>(response_type, Err(error)),
        Kind::StreamList => {
            let empty_list = api::List::<String> {
                streams: Some(Vec::new()),
                ..api::List::default()
            };
            api::write(response_type, Some(error), empty_list)
        }
        Kind::ConsumerNames | Kind::ConsumerList => {
            serialize_response::<api::ConsumerList<String>>(response_type, Err(error))
        }
        Kind::Restore => serialize_response::<api::RestoreResponse>(response_type, Err(error)),
        Kind::ConsumerPause => serialize_response::<api::PauseResponse>(response_type, Err(error)),
        Kind::ConsumerReset => serialize_response::<api::ResetResponse>(response_type, Err(error)),
        _ => serialize_response::<Success>(response_type, Err(error)),
    }
}

/// Parses a direct get, or returns the status that rejects it.
pub(super) fn parse_direct_get(request: &Request<'_>) -> Result<MessageRequest, &'static str> {
    if requires_higher_level(request.headers) {
        return Err("412 Required Api Level");
    }
    let is_last = request.call.kind == Kind::DirectGetLast;
    if request.body.is_empty() && !is_last {
        return Err("408 Empty Request");
    }

    let read = json::read(request.body, UnknownFields::Ignore);
    let mut parsed: MessageRequest = read.map_err(|_| "408 Malformed Request")?;
    if is_last {
        // The subject selects the message, so the body may only set `no_headers` and `max_bytes`.
        let allowed_options = MessageRequest {
            no_headers: parsed.no_headers,
            max_bytes: parsed.max_bytes,
            ..MessageRequest::default()
        };
        let subject = std::str::from_utf8(request.call.rest).map_err(|_| "408 Bad Request")?;
        if parsed != allowed_options {
            return Err("408 Bad Request");
        }
        parsed.last = subject.to_owned();
        return Ok(parsed);
    }

    if parsed.is_empty() {
        return Err("408 Empty Request");
    }
    let has_last = !parsed.last.is_empty();
    let has_multi_last = !parsed.multi_last.is_empty();
    let is_bad = parsed.is_contradictory()
        || (has_last && (parsed.batch > 0 || has_multi_last))
        || (has_multi_last && !parsed.next.is_empty())
        || (parsed.up_to_seq > 0 && parsed.up_to_time.is_some());
    if is_bad {
        return Err("408 Bad Request");
    }
    Ok(parsed)
}
