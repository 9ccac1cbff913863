//! The JetStream API of one side of a migration (the old or the new servers), with automatic
//! reconnection.
//!
//! Invariants
//! - All connections of a side reach the same kind of server in the same cluster. Switching the
//!   clients may point the old side's host name at the new side, and the new streams must not be
//!   fenced (closed to publishers) by mistake.
//! - A response from a leaderless stream may be stale, so it counts as a transient failure.

use super::connection::Connection;
use super::endpoint::{Address, Endpoint};
use super::handshake::ServerInfo;
use super::infos::{ConsumerInfo, StoredMessage, StreamInfo};
use crate::failure::{Failure, Result, unless_absent};
use crate::tasks::{WIDTH, run_concurrently};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;
use trunkline_api::errors::{ApiError, CONSUMER_NOT_FOUND, NO_MESSAGE_FOUND, STREAM_NOT_FOUND};
use trunkline_base::cold::SortCold;

pub(crate) struct Side {
    /// "the old side" or "the new side".
    name: &'static str,
    endpoint: Endpoint,
    /// The `INFO` of the first connection.
    pub(crate) server: ServerInfo,
    /// The configured addresses plus those that servers have advertised, in the order to try them.
    addresses: RefCell<Vec<Address>>,
    current: Mutex<Rc<Connection>>,
    /// Measured on the first connection.
    pub(crate) round_trip: Duration,
    /// Limits concurrent requests. Shared by all accounts of a run.
    requests: Rc<Semaphore>,
    /// Per stream: the ephemeral consumers last seen, which are not migrated, and whether a
    /// consumer list was ever incomplete.
    passing_consumers: RefCell<BTreeMap<String, (BTreeSet<String>, bool)>>,
}

/// Maximum number of in-flight requests to one side, not counting message gets.
pub(crate) const REQUESTS_MAX: usize = 256;

/// One page of a paginated list response.
#[derive(Deserialize)]
struct Page<T> {
    total: usize,
    #[serde(alias = "streams", alias = "consumers")]
    items: Option<Vec<T>>,
    missing: Option<Vec<String>>,
}

impl Side {
    pub(crate) async fn connect(
        name: &'static str,
        endpoint: Endpoint,
        requests: &Rc<Semaphore>,
    ) -> Result<Side> {
        let addresses = RefCell::new(endpoint.addresses.clone());
        let first = dial(&endpoint, &addresses, None).await;
        let first = first.map_err(|failure| failure.at(name))?;
        let asked_at = Instant::now();
        first.flush().await.map_err(|failure| failure.at(name))?;
        Ok(Side {
            name,
            round_trip: asked_at.elapsed(),
            requests: Rc::clone(requests),
            passing_consumers: RefCell::default(),
            server: first.info.clone(),
            endpoint,
            addresses,
            current: Mutex::new(first),
        })
    }

    /// Returns the connection used for requests, reconnecting if necessary.
    pub(crate) async fn connection(&self) -> Result<Rc<Connection>> {
        let mut current = self.current.lock().await;
        if current.check().is_err() {
            *current = self.further_connection().await?;
        }
        Ok(Rc::clone(&current))
    }

    pub(crate) async fn further_connection(&self) -> Result<Rc<Connection>> {
        let dialled = dial(&self.endpoint, &self.addresses, Some(&self.server)).await;
        dialled.map_err(|failure| failure.at(self.name))
    }

    /// Returns the cluster name or, for a standalone server, its id, which changes on each restart.
    ///
    /// While the identity is unchanged, a stream that disappears was deleted by a client, not lost.
    pub(crate) async fn identity(&self) -> Result<String> {
        Ok(self.connection().await?.info.identity())
    }

    /// [`Side::identity`] without waiting for a connection.
    pub(crate) fn identity_if_connected(&self) -> Option<String> {
        let current = self.current.try_lock().ok()?;
        current.check().is_ok().then(|| current.info.identity())
    }

    pub(crate) fn api_subject(&self, request: &str) -> String {
        format!("{}.{request}", self.endpoint.api_prefix)
    }

    /// Sends an API request and parses the response. A `null` body is sent as an empty payload.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, request: &str, body: &Value) -> Result<T> {
        let _permit = self.requests.acquire().await;
        self.ask_at_once(request, body).await
    }

    async fn ask_at_once<T: DeserializeOwned>(&self, request: &str, body: &Value) -> Result<T> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let connection = self.connection().await?;
        let reply = connection.request(&self.api_subject(request), b"", body.as_bytes());
        let answer = reply.payload().await.and_then(|it| read_answer(&it));
        answer.map_err(|failure| failure.at(self.name))
    }

    /// Sends an API request whose response only indicates success.
    pub(crate) async fn order(&self, request: &str, body: &Value) -> Result<()> {
        let answer = self.ask::<serde::de::IgnoredAny>(request, body).await;
        answer.map(drop)
    }

    pub(crate) async fn stream_names(&self) -> Result<BTreeSet<String>> {
        Ok(self.list("STREAM.NAMES").await?.0.into_iter().collect())
    }

    /// Lists the streams, omitting those that currently have no leader.
    pub(crate) async fn streams(&self) -> Result<Vec<StreamInfo>> {
        let (mut streams, _) = self.list("STREAM.LIST").await?;
        streams.retain(has_leader);
        Ok(streams)
    }

    pub(crate) async fn stream(&self, name: &str) -> Result<Option<StreamInfo>> {
        unless_absent(
            self.stream_with(name, &Value::Null).await,
            &STREAM_NOT_FOUND,
        )
    }

    pub(crate) async fn stream_with(&self, name: &str, options: &Value) -> Result<StreamInfo> {
        let info = self.ask(&format!("STREAM.INFO.{name}"), options).await?;
        if has_leader(&info) {
            Ok(info)
        } else {
            Err(Failure::transient("the stream has no leader").at(self.name))
        }
    }

    /// Lists a stream's consumers, sorted by name. Fails if a consumer does not respond, unless it
    /// is known to be one that is not migrated.
    pub(crate) async fn consumers(&self, stream: &str) -> Result<Vec<ConsumerInfo>> {
        let (all, silent) = self.answering_consumers(stream).await?;
        let Some(name) = silent.first() else {
            return Ok(all);
        };
        let text = format!(
            "the consumer {name:?} is not responding. Start its server, or delete the consumer"
        );
        Err(Failure::transient(text).at(self.name))
    }

    /// Returns the consumers that respond, and the names of unresponsive ones that may need
    /// migrating.
    pub(crate) async fn answering_consumers(
        &self,
        stream: &str,
    ) -> Result<(Vec<ConsumerInfo>, Vec<String>)> {
        let known = self.passing_consumers.borrow().get(stream).cloned();
        let (mut transient, has_lacked) = known.unwrap_or_default();
        let (mut all, mut silent) = if has_lacked {
            // A consumer's server seems to be down, and a list request would wait for it every
            // time.
            self.consumers_one_by_one(stream, &transient).await?
        } else {
            self.list(&format!("CONSUMER.LIST.{stream}")).await?
        };
        let has_lacked = has_lacked || !silent.is_empty();
        let listed: BTreeSet<&String> = silent.iter().collect();
        transient.retain(|name| listed.contains(name));
        silent.retain(|name| !transient.contains(name));
        transient.extend(
            all.iter()
                .filter(|it| !it.moves())
                .map(|it| it.name.clone()),
        );
        (self.passing_consumers.borrow_mut()).insert(stream.to_owned(), (transient, has_lacked));
        all.sort_cold_by(|one, other| one.name.cmp(&other.name));
        all.dedup_by(|one, other| one.name == other.name);
        Ok((all, silent))
    }

    async fn consumers_one_by_one(
        &self,
        stream: &str,
        skipped: &BTreeSet<String>,
    ) -> Result<(Vec<ConsumerInfo>, Vec<String>)> {
        let (names, _) = self
            .list::<String>(&format!("CONSUMER.NAMES.{stream}"))
            .await?;
        let (mut silent, asked): (Vec<_>, Vec<_>) =
            names.into_iter().partition(|it| skipped.contains(it));
        let each = asked.iter().map(async |name| {
            let info = self
                .ask(&format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null)
                .await;
            unless_absent(info, &CONSUMER_NOT_FOUND)
        });
        let mut all = Vec::new();
        for (info, name) in run_concurrently(WIDTH, each).await.into_iter().zip(&asked) {
            match info {
                Ok(info) => all.extend(info),
                Err(failure) if failure.is_passing => silent.push(name.clone()),
                Err(failure) => return Err(failure),
            }
        }
        Ok((all, silent))
    }

    /// Gets the message at `sequence` or, with `subject_filter`, the next message that matches that
    /// filter.
    pub(crate) async fn message(
        &self,
        stream: &str,
        sequence: u64,
        next_of: Option<&str>,
    ) -> Result<Option<StoredMessage>> {
        let body = match next_of {
            Some(subject) => json!({ "seq": sequence, "next_by_subj": subject }),
            None => json!({ "seq": sequence }),
        };
        self.message_by(stream, &body).await
    }

    pub(crate) async fn message_by(
        &self,
        stream: &str,
        body: &Value,
    ) -> Result<Option<StoredMessage>> {
        #[derive(Deserialize)]
        struct Answer {
            message: StoredMessage,
        }
        let answer = self
            .ask_at_once(&format!("STREAM.MSG.GET.{stream}"), body)
            .await;
        Ok(unless_absent(answer, &NO_MESSAGE_FOUND)?.map(|it: Answer| it.message))
    }

    /// Returns the items of all pages, and the names of the streams or consumers that did not
    /// respond.
    async fn list<T: DeserializeOwned>(&self, request: &str) -> Result<(Vec<T>, Vec<String>)> {
        let mut items = Vec::new();
        let mut missing = Vec::new();
        let mut total = None;
        loop {
            let offset = items.len() + missing.len();
            let page: Page<T> = self.ask(request, &json!({ "offset": offset })).await?;
            // Removing an item from an earlier page shifts the offsets, which would skip an item.
            // The total has shrunk since the previous page.
            if total.replace(page.total) > Some(page.total) {
                return Err(Failure::transient("a list changed while it was being read"));
            }
            items.extend(page.items.into_iter().flatten());
            missing.extend(page.missing.into_iter().flatten());
            let known = items.len() + missing.len();
            if known >= page.total {
                return Ok((items, missing));
            } else if known == offset {
                return Err(Failure::transient("a list is not complete").at(self.name));
            }
        }
    }
}

fn has_leader(stream: &StreamInfo) -> bool {
    (stream.cluster.as_ref()).is_none_or(|it| !it.leader.is_empty())
}

pub(crate) fn read_answer<T: DeserializeOwned>(payload: &[u8]) -> Result<T> {
    #[derive(Deserialize)]
    struct Refusal {
        error: Option<ApiError>,
    }
    let unreadable = |error| Failure::permanent(format!("a response cannot be parsed: {error}"));
    let refusal: Refusal = serde_json::from_slice(payload).map_err(unreadable)?;
    match refusal.error {
        Some(error) => Err(Failure::of_api(&error)),
        None => serde_json::from_slice(payload).map_err(unreadable),
    }
}

/// Tries each address once. `first` is the `INFO` of the side's first connection.
async fn dial(
    endpoint: &Endpoint,
    addresses: &RefCell<Vec<Address>>,
    first: Option<&ServerInfo>,
) -> Result<Rc<Connection>> {
    let all = addresses.borrow().clone();
    let mut failures = Vec::new();
    for address in all {
        let failure = match Connection::open(endpoint, &address).await {
            Ok(own) if first.is_none_or(|it| is_same_side(it, &own.info)) => {
                learn(&mut addresses.borrow_mut(), &address, &own.info);
                return Ok(own);
            }
            Ok(other) => {
                let failure = Failure::transient("this address now leads to other servers");
                other.close(failure.clone());
                failure
            }
            Err(failure) => failure,
        };
        failures.push(failure.at(&address));
        addresses.borrow_mut().rotate_left(1);
    }
    // If one server rejects the login, the servers that are down might still accept it.
    let is_passing = first.is_some() && failures.iter().any(|it| it.is_passing);
    let mut failure = failures.swap_remove(0);
    failure.is_passing = is_passing;
    Err(failure)
}

fn is_same_side(first: &ServerInfo, other: &ServerInfo) -> bool {
    first.cluster == other.cluster && first.is_trunkline() == other.is_trunkline()
}

/// Adds the addresses that `server` advertises. As in other clients, the certificate of an
/// advertised IP address must match the name that was dialled.
fn learn(addresses: &mut Vec<Address>, dialled: &Address, server: &ServerInfo) {
    for mut new in server
        .connect_urls
        .iter()
        .filter_map(|it| Address::read(it))
    {
        if new.host.parse::<std::net::IpAddr>().is_ok() {
            new.name.clone_from(&dialled.name);
        }
        if !addresses.contains(&new) {
            addresses.push(new);
        }
    }
}
