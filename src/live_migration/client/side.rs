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
use crate::failure::{Failure, Result, none_if_not_found};
use crate::tasks::{DEFAULT_CONCURRENCY, run_concurrently};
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
    request_permits: Rc<Semaphore>,
    /// Keyed by stream.
    consumer_history: RefCell<BTreeMap<String, ConsumerHistory>>,
}

/// A summary of one stream's earlier consumer lists.
#[derive(Clone, Default)]
struct ConsumerHistory {
    /// The ephemeral consumers last seen, which are not migrated.
    ephemeral: BTreeSet<String>,
    /// Whether a list was ever incomplete.
    was_incomplete: bool,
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
        request_permits: &Rc<Semaphore>,
    ) -> Result<Side> {
        let addresses = RefCell::new(endpoint.addresses.clone());
        let connection = dial(&endpoint, &addresses, None).await;
        let connection = connection.map_err(|failure| failure.context(name))?;
        let sent_at = Instant::now();
        connection
            .flush()
            .await
            .map_err(|failure| failure.context(name))?;
        Ok(Side {
            name,
            round_trip: sent_at.elapsed(),
            request_permits: Rc::clone(request_permits),
            consumer_history: RefCell::default(),
            server: connection.info.clone(),
            endpoint,
            addresses,
            current: Mutex::new(connection),
        })
    }

    /// Returns the connection used for requests, reconnecting if necessary.
    pub(crate) async fn connection(&self) -> Result<Rc<Connection>> {
        let mut current = self.current.lock().await;
        if current.check_open().is_err() {
            *current = self.new_connection().await?;
        }
        Ok(Rc::clone(&current))
    }

    pub(crate) async fn new_connection(&self) -> Result<Rc<Connection>> {
        let dialled = dial(&self.endpoint, &self.addresses, Some(&self.server)).await;
        dialled.map_err(|failure| failure.context(self.name))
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
        current
            .check_open()
            .is_ok()
            .then(|| current.info.identity())
    }

    pub(crate) fn api_subject(&self, request: &str) -> String {
        format!("{}.{request}", self.endpoint.api_prefix)
    }

    /// Sends an API request and parses the response. A `null` body is sent as an empty payload.
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        request: &str,
        body: &Value,
    ) -> Result<T> {
        let _permit = self.request_permits.acquire().await;
        self.request_unthrottled(request, body).await
    }

    async fn request_unthrottled<T: DeserializeOwned>(
        &self,
        request: &str,
        body: &Value,
    ) -> Result<T> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let connection = self.connection().await?;
        let reply = connection.request(&self.api_subject(request), b"", body.as_bytes());
        let response = reply
            .payload()
            .await
            .and_then(|payload| parse_response(&payload));
        response.map_err(|failure| failure.context(self.name))
    }

    /// Sends an API request whose response only indicates success.
    pub(crate) async fn execute(&self, request: &str, body: &Value) -> Result<()> {
        let response = self.request::<serde::de::IgnoredAny>(request, body).await;
        response.map(drop)
    }

    /// Deletes a stream. Succeeds if it does not exist.
    pub(crate) async fn delete_stream(&self, name: &str) -> Result<()> {
        let request = format!("STREAM.DELETE.{name}");
        let deleted = self.execute(&request, &Value::Null).await;
        none_if_not_found(deleted, &STREAM_NOT_FOUND).map(drop)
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
        let info = self.stream_with(name, &Value::Null).await;
        none_if_not_found(info, &STREAM_NOT_FOUND)
    }

    pub(crate) async fn stream_with(&self, name: &str, options: &Value) -> Result<StreamInfo> {
        let info = self
            .request(&format!("STREAM.INFO.{name}"), options)
            .await?;
        if has_leader(&info) {
            Ok(info)
        } else {
            Err(Failure::transient("the stream has no leader").context(self.name))
        }
    }

    /// Lists a stream's consumers, sorted by name. Fails if a consumer does not respond, unless it
    /// is known to be one that is not migrated.
    pub(crate) async fn consumers(&self, stream: &str) -> Result<Vec<ConsumerInfo>> {
        let (all, unresponsive) = self.responsive_consumers(stream).await?;
        let Some(name) = unresponsive.first() else {
            return Ok(all);
        };
        let text = format!(
            "the consumer {name:?} is not responding. Start its server, or delete the consumer"
        );
        Err(Failure::transient(text).context(self.name))
    }

    /// Returns the consumers that respond, and the names of unresponsive ones that may need
    /// migrating.
    pub(crate) async fn responsive_consumers(
        &self,
        stream: &str,
    ) -> Result<(Vec<ConsumerInfo>, Vec<String>)> {
        let cached = self.consumer_history.borrow().get(stream).cloned();
        let mut history = cached.unwrap_or_default();
        let ephemeral = &mut history.ephemeral;
        let (mut all, mut unresponsive) = if history.was_incomplete {
            // A consumer's server seems to be down, and a list request would wait for it every
            // time.
            self.consumers_one_by_one(stream, ephemeral).await?
        } else {
            self.list(&format!("CONSUMER.LIST.{stream}")).await?
        };

        history.was_incomplete |= !unresponsive.is_empty();
        let listed: BTreeSet<&String> = unresponsive.iter().collect();
        ephemeral.retain(|name| listed.contains(name));
        unresponsive.retain(|name| !ephemeral.contains(name));
        ephemeral.extend(
            all.iter()
                .filter(|consumer| !consumer.is_migrated())
                .map(|consumer| consumer.name.clone()),
        );
        let mut histories = self.consumer_history.borrow_mut();
        histories.insert(stream.to_owned(), history);

        all.sort_cold_by(|a, other| a.name.cmp(&other.name));
        all.dedup_by(|a, other| a.name == other.name);
        Ok((all, unresponsive))
    }

    async fn consumers_one_by_one(
        &self,
        stream: &str,
        skipped: &BTreeSet<String>,
    ) -> Result<(Vec<ConsumerInfo>, Vec<String>)> {
        let (names, _) = self
            .list::<String>(&format!("CONSUMER.NAMES.{stream}"))
            .await?;
        let (mut unresponsive, to_query): (Vec<_>, Vec<_>) =
            names.into_iter().partition(|name| skipped.contains(name));
        let futures = to_query.iter().map(async |name| {
            let info = self
                .request(&format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null)
                .await;
            none_if_not_found(info, &CONSUMER_NOT_FOUND)
        });

        let infos = run_concurrently(DEFAULT_CONCURRENCY, futures).await;

        let mut all = Vec::new();
        for (info, name) in infos.into_iter().zip(&to_query) {
            match info {
                Ok(info) => all.extend(info),
                Err(failure) if failure.is_transient => unresponsive.push(name.clone()),
                Err(failure) => return Err(failure),
            }
        }
        Ok((all, unresponsive))
    }

    /// Gets the message at `sequence` or, with `subject_filter`, the next message that matches that
    /// filter.
    pub(crate) async fn message(
        &self,
        stream: &str,
        sequence: u64,
        subject_filter: Option<&str>,
    ) -> Result<Option<StoredMessage>> {
        let body = match subject_filter {
            Some(subject) => json!({ "seq": sequence, "next_by_subj": subject }),
            None => json!({ "seq": sequence }),
        };
        self.get_message(stream, &body).await
    }

    pub(crate) async fn get_message(
        &self,
        stream: &str,
        body: &Value,
    ) -> Result<Option<StoredMessage>> {
        #[derive(Deserialize)]
        struct GetResponse {
            message: StoredMessage,
        }
        let response = self
            .request_unthrottled(&format!("STREAM.MSG.GET.{stream}"), body)
            .await;
        Ok(none_if_not_found(response, &NO_MESSAGE_FOUND)?
            .map(|response: GetResponse| response.message))
    }

    /// Returns the items of all pages, and the names of the streams or consumers that did not
    /// respond.
    async fn list<T: DeserializeOwned>(&self, request: &str) -> Result<(Vec<T>, Vec<String>)> {
        let mut items = Vec::new();
        let mut missing = Vec::new();
        let mut total = None;
        loop {
            let offset = items.len() + missing.len();
            let page: Page<T> = self.request(request, &json!({ "offset": offset })).await?;
            // Removing an item from an earlier page shifts the offsets, which would skip an item.
            // The total has shrunk since the previous page.
            if total.replace(page.total) > Some(page.total) {
                return Err(Failure::transient("a list changed while it was being read"));
            }

            items.extend(page.items.into_iter().flatten());
            missing.extend(page.missing.into_iter().flatten());
            let received = items.len() + missing.len();
            if received >= page.total {
                return Ok((items, missing));
            } else if received == offset {
                return Err(Failure::transient("a list is not complete").context(self.name));
            }
        }
    }
}

fn has_leader(stream: &StreamInfo) -> bool {
    (stream.cluster.as_ref()).is_none_or(|cluster| !cluster.leader.is_empty())
}

pub(crate) fn parse_response<T: DeserializeOwned>(payload: &[u8]) -> Result<T> {
    #[derive(Deserialize)]
    struct ErrorResponse {
        error: Option<ApiError>,
    }
    let unreadable = |error| Failure::permanent(format!("a response cannot be parsed: {error}"));
    let rejection: ErrorResponse = serde_json::from_slice(payload).map_err(unreadable)?;
    match rejection.error {
        Some(error) => Err(Failure::from_api(&error)),
        None => serde_json::from_slice(payload).map_err(unreadable),
    }
}

/// Tries each address once. `first_info` is the `INFO` of the side's first connection.
async fn dial(
    endpoint: &Endpoint,
    addresses: &RefCell<Vec<Address>>,
    first_info: Option<&ServerInfo>,
) -> Result<Rc<Connection>> {
    let all = addresses.borrow().clone();
    let mut failures = Vec::new();
    for address in all {
        let failure = match Connection::open(endpoint, &address).await {
            Ok(connection)
                if first_info.is_none_or(|first| is_same_side(first, &connection.info)) =>
            {
                add_advertised_addresses(&mut addresses.borrow_mut(), &address, &connection.info);
                return Ok(connection);
            }
            Ok(wrong_connection) => {
                let failure = Failure::transient("this address now leads to other servers");
                wrong_connection.close(failure.clone());
                failure
            }
            Err(failure) => failure,
        };
        failures.push(failure.context(&address));
        addresses.borrow_mut().rotate_left(1);
    }

    // If one server rejects the login, the servers that are down might still accept it.
    let is_transient = first_info.is_some() && failures.iter().any(|failure| failure.is_transient);
    let mut failure = failures.swap_remove(0);
    failure.is_transient = is_transient;
    Err(failure)
}

fn is_same_side(first: &ServerInfo, other: &ServerInfo) -> bool {
    first.cluster == other.cluster && first.is_trunkline() == other.is_trunkline()
}

/// Adds the addresses that `server` advertises. As in other clients, the certificate of an
/// advertised IP address must match the name that was dialled.
fn add_advertised_addresses(addresses: &mut Vec<Address>, dialled: &Address, server: &ServerInfo) {
    let urls = server.connect_urls.iter();
    for mut new in urls.filter_map(|url| Address::parse(url)) {
        if new.host.parse::<std::net::IpAddr>().is_ok() {
            new.tls_name.clone_from(&dialled.tls_name);
        }
        if !addresses.contains(&new) {
            addresses.push(new);
        }
    }
}
