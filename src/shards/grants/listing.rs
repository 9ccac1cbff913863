//! Filters a list of streams or consumers down to those that a user may use. *Control path*, and
//! not run on a shard, since it reads every page of the full list.

use super::asset_info::{failure, parse_consumer, parse_response};
use super::consumers::is_visible;
use serde_json::{Map, Value, json};
use trunkline_configuration::model::{Grants, Right};
use trunkline_jetstream::api::{Call, Kind, NamesRequest};
use trunkline_jetstream::errors::{BAD_REQUEST, INVALID_JSON};
use trunkline_jetstream::json::{self, UnknownFields};
use trunkline_routing::auth::{GrantLookupResult, Scope};

/// Maximum number of names, number of descriptions, and bytes of descriptions in one response, as
/// in other lists.
const MAX_NAMES: usize = 1024;
const MAX_INFOS: usize = 256;
const MAX_RESPONSE_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub struct Listing<'a> {
    call: Call<'a>,
    grants: &'a Grants,
    request: NamesRequest,
    /// The offset of the next page of the full list. `None` after the last page.
    next_offset: Option<u64>,
    /// The number of entries visible to the user, and the entries on the requested page.
    visible_count: usize,
    page: Vec<Value>,
    page_bytes: usize,
    missing: Vec<Value>,
    offline: Map<String, Value>,
}

impl<'a> Listing<'a> {
    /// Starts a listing for a client's request.
    ///
    /// # Errors
    /// The error response for an invalid request.
    pub fn new(
        subject: &'a str,
        body: &[u8],
        grants: &'a Grants,
    ) -> Result<Listing<'a>, GrantLookupResult> {
        let request = if json::has_options(body) {
            json::read(body, UnknownFields::Ignore)
        } else {
            Ok(NamesRequest::default())
        };
        Ok(Listing {
            call: Call::parse(subject.as_bytes()).ok_or_else(|| failure(BAD_REQUEST))?,
            grants,
            request: request.map_err(|reason| failure(INVALID_JSON.with(reason)))?,
            next_offset: Some(0),
            visible_count: 0,
            page: Vec::new(),
            page_bytes: 0,
            missing: Vec::new(),
            offline: Map::new(),
        })
    }

    /// The next request: its subject without `$JS.API.`, and its body.
    pub fn poll_request(&self) -> Option<(String, Vec<u8>)> {
        let mut body = json!({"offset": self.next_offset?});
        let subject = match self.call.kind {
            Kind::StreamNames => "STREAM.NAMES".to_owned(),
            Kind::StreamList => "STREAM.LIST".to_owned(),
            // Names alone do not reveal the consumers' owners.
            _ => format!("CONSUMER.LIST.{}", self.call.stream),
        };
        if self.lists_streams() && !self.request.subject.is_empty() {
            body["subject"] = json!(self.request.subject);
        }
        Some((subject, json::write(&body)))
    }

    /// Adds one page of the full list.
    ///
    /// # Errors
    /// If the response is an error.
    pub fn handle_response(&mut self, bytes: &[u8]) -> Result<(), GrantLookupResult> {
        let mut response = parse_response(bytes)?;
        let [offset, limit, total] =
            ["offset", "limit", "total"].map(|key| response[key].as_u64().unwrap_or(0));
        let next_offset = offset.saturating_add(limit);
        // Stop after the last page, or if the offset does not advance.
        self.next_offset =
            (Some(next_offset) > self.next_offset && next_offset < total).then_some(next_offset);

        let mut take_list = |key: &str| match response[key].take() {
            Value::Array(entries) => entries,
            _ => Vec::new(),
        };
        let entries = take_list(self.entries_field());
        let missing = take_list("missing");
        for entry in entries {
            self.add(entry);
        }

        for name in missing.iter().filter_map(Value::as_str) {
            if self.lists_streams() && self.may_use(name) {
                self.missing.push(json!(name));
                if let Some(reason) = response["offline"].get(name) {
                    self.offline.insert(name.to_owned(), reason.clone());
                }
            }
        }
        Ok(())
    }

    /// Builds the response for the client.
    pub fn finish(self) -> GrantLookupResult {
        let offset = self.offset().min(self.visible_count);
        let key = self.entries_field();
        let is_truncated = self.page.len() < self.visible_count - offset;
        let limit = if is_truncated {
            self.page.len()
        } else {
            self.limit()
        };

        let mut response = json!({
            "type": self.call.response_type, "total": self.visible_count, "offset": offset, "limit": limit,
        });
        response[key] = Value::Array(self.page);
        if !self.missing.is_empty() {
            response["missing"] = Value::Array(self.missing);
            response["offline"] = Value::Object(self.offline);
        }
        GrantLookupResult::Page(json::write(&response))
    }

    fn add(&mut self, mut entry: Value) {
        let is_visible_to_user = match self.call.kind {
            Kind::StreamNames => entry.as_str().is_some_and(|name| self.may_use(name)),
            Kind::StreamList => entry["config"]["name"]
                .as_str()
                .is_some_and(|name| self.may_use(name)),
            _ => {
                entry.is_object()
                    && is_visible(self.grants, self.call.stream, &parse_consumer(&entry))
            }
        };
        if !is_visible_to_user {
            return;
        }

        if self.visible_count >= self.offset()
            && self.page.len() < self.limit()
            && self.page_bytes < MAX_RESPONSE_BYTES
        {
            if self.call.kind == Kind::ConsumerNames {
                entry = entry["name"].take();
            }
            self.page_bytes += entry.to_string().len();
            self.page.push(entry);
        }
        self.visible_count += 1;
    }

    fn may_use(&self, stream: &str) -> bool {
        !Scope::for_stream(self.grants, stream, &Right::ALL).is_empty()
    }

    fn lists_streams(&self) -> bool {
        matches!(self.call.kind, Kind::StreamNames | Kind::StreamList)
    }

    fn entries_field(&self) -> &'static str {
        if self.lists_streams() {
            "streams"
        } else {
            "consumers"
        }
    }

    fn offset(&self) -> usize {
        usize::try_from(self.request.offset).unwrap_or(0)
    }

    fn limit(&self) -> usize {
        match self.call.kind {
            Kind::StreamNames | Kind::ConsumerNames => MAX_NAMES,
            _ => MAX_INFOS,
        }
    }
}
