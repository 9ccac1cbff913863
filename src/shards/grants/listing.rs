//! Filters a list of streams or consumers down to those that a user may use. *Control path*, and
//! not run on a shard, since it reads every page of the full list.

use super::consumers::is_visible;
use super::facts::{answer_in, consumer_in, failure};
use serde_json::{Map, Value, json};
use trunkline_configuration::model::{Grants, Right};
use trunkline_jetstream::api::{Call, Kind, NamesRequest};
use trunkline_jetstream::errors::{BAD_REQUEST, INVALID_JSON};
use trunkline_jetstream::json::{self, UnknownFields};
use trunkline_routing::auth::{Finding, Scope};

/// Maximum number of names, number of descriptions, and bytes of descriptions in one response, as
/// in other lists.
const NAMES_MAX: usize = 1024;
const DESCRIPTIONS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub struct Listing<'a> {
    call: Call<'a>,
    grants: &'a Grants,
    wanted: NamesRequest,
    /// The offset of the next page of the full list. `None` after the last page.
    next: Option<u64>,
    /// The number of entries visible to the user, and the entries on the requested page.
    total: usize,
    page: Vec<Value>,
    bytes: usize,
    missing: Vec<Value>,
    offline: Map<String, Value>,
}

impl<'a> Listing<'a> {
    /// Starts a listing for a client's request.
    ///
    /// # Errors
    /// The error response for an invalid request.
    pub fn new(subject: &'a str, body: &[u8], grants: &'a Grants) -> Result<Listing<'a>, Finding> {
        let wanted = if json::has_options(body) {
            json::read(body, UnknownFields::Ignore)
        } else {
            Ok(NamesRequest::default())
        };
        Ok(Listing {
            call: Call::of(subject.as_bytes()).ok_or_else(|| failure(BAD_REQUEST))?,
            grants,
            wanted: wanted.map_err(|why| failure(INVALID_JSON.with(why)))?,
            next: Some(0),
            total: 0,
            page: Vec::new(),
            bytes: 0,
            missing: Vec::new(),
            offline: Map::new(),
        })
    }

    /// The next request: its subject without `$JS.API.`, and its body.
    pub fn poll_request(&self) -> Option<(String, Vec<u8>)> {
        let mut body = json!({"offset": self.next?});
        let subject = match self.call.kind {
            Kind::StreamNames => "STREAM.NAMES".to_owned(),
            Kind::StreamList => "STREAM.LIST".to_owned(),
            // Names alone do not reveal the consumers' owners.
            _ => format!("CONSUMER.LIST.{}", self.call.stream),
        };
        if self.has_streams() && !self.wanted.subject.is_empty() {
            body["subject"] = json!(self.wanted.subject);
        }
        Some((subject, json::write(&body)))
    }

    /// Adds one page of the full list.
    ///
    /// # Errors
    /// If the response is an error.
    pub fn handle_answer(&mut self, bytes: &[u8]) -> Result<(), Finding> {
        let mut answer = answer_in(bytes)?;
        let [offset, limit, total] =
            ["offset", "limit", "total"].map(|it| answer[it].as_u64().unwrap_or(0));
        let next = offset.saturating_add(limit);
        // Stop after the last page, or if the offset does not advance.
        self.next = (Some(next) > self.next && next < total).then_some(next);
        let mut list = |key: &str| match answer[key].take() {
            Value::Array(entries) => entries,
            _ => Vec::new(),
        };
        let entries = list(self.key());
        let missing = list("missing");
        for entry in entries {
            self.add(entry);
        }
        for name in missing.iter().filter_map(Value::as_str) {
            if self.has_streams() && self.may_use(name) {
                self.missing.push(json!(name));
                let reason = answer["offline"].get(name).cloned();
                self.offline
                    .extend(reason.map(|reason| (name.to_owned(), reason)));
            }
        }
        Ok(())
    }

    /// Builds the response for the client.
    pub fn finish(self) -> Finding {
        let offset = self.offset().min(self.total);
        let key = self.key();
        let is_cut = self.page.len() < self.total - offset;
        let limit = if is_cut {
            self.page.len()
        } else {
            self.limit()
        };
        let mut answer = json!({
            "type": self.call.answer, "total": self.total, "offset": offset, "limit": limit,
        });
        answer[key] = Value::Array(self.page);
        if !self.missing.is_empty() {
            answer["missing"] = Value::Array(self.missing);
            answer["offline"] = Value::Object(self.offline);
        }
        Finding::Page(json::write(&answer))
    }

    fn add(&mut self, mut entry: Value) {
        let is_shown = match self.call.kind {
            Kind::StreamNames => entry.as_str().is_some_and(|name| self.may_use(name)),
            Kind::StreamList => entry["config"]["name"]
                .as_str()
                .is_some_and(|name| self.may_use(name)),
            _ => {
                entry.is_object() && is_visible(self.grants, self.call.stream, &consumer_in(&entry))
            }
        };
        if !is_shown {
            return;
        }
        if self.total >= self.offset() && self.page.len() < self.limit() && self.bytes < BYTES_MAX {
            if self.call.kind == Kind::ConsumerNames {
                entry = entry["name"].take();
            }
            self.bytes += entry.to_string().len();
            self.page.push(entry);
        }
        self.total += 1;
    }

    fn may_use(&self, stream: &str) -> bool {
        !Scope::of(self.grants, stream, &Right::ALL).is_empty()
    }

    fn has_streams(&self) -> bool {
        matches!(self.call.kind, Kind::StreamNames | Kind::StreamList)
    }

    fn key(&self) -> &'static str {
        if self.has_streams() {
            "streams"
        } else {
            "consumers"
        }
    }

    fn offset(&self) -> usize {
        usize::try_from(self.wanted.offset).unwrap_or(0)
    }

    fn limit(&self) -> usize {
        match self.call.kind {
            Kind::StreamNames | Kind::ConsumerNames => NAMES_MAX,
            _ => DESCRIPTIONS_MAX,
        }
    }
}
