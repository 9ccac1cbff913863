//! Lists the consumers of an unavailable stream, from the definitions in the catalog (the meta
//! group's state). *Control path.*
//!
//! `CONSUMER.LIST` reports them under `missing`, as `STREAM.LIST` does for the stream. If the
//! stream is offline and no definition is known, `CONSUMER.LIST` and `CONSUMER.NAMES` fail with
//! error 10118.

use super::catalog::Catalog;
use super::definitions;
use serde::Serialize;
use trunkline_jetstream::api::{self, Call, Kind, NamesRequest, Page, Server};
use trunkline_jetstream::catalog::{NAMES_PAGE_SIZE, read_options};
use trunkline_jetstream::cluster::Assignment;
use trunkline_jetstream::cluster::DELETED_PREFIX;

#[derive(Debug, Default, Serialize)]
struct ConsumerList<'a> {
    #[serde(flatten)]
    page: Page,
    consumers: &'a [&'a str],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    missing: &'a [&'a str],
}

/// Responds to a consumer list request for a stream that has lost its servers. Returns `None` for
/// any other request, or if the catalog may not know the consumers.
pub(super) fn list(
    catalog: &Catalog,
    stream: &Assignment,
    call: &Call<'_>,
    body: &[u8],
    server: &Server,
) -> Option<Vec<u8>> {
    if !matches!(call.kind, Kind::ConsumerNames | Kind::ConsumerList) {
        return None;
    }

    let log = &catalog.log;
    // Without any definition, the consumers are unknown. Earlier versions store no definitions, a
    // full catalog rejects them, and ephemeral consumers have none.
    definitions::for_stream(log, stream.number).next()?;

    let live_names = || {
        definitions::for_stream(log, stream.number)
            .filter(|(_, definition)| !definition.starts_with(DELETED_PREFIX))
            .map(|(name, _)| name)
    };
    let total = live_names().count();
    let options: NamesRequest = read_options(body, server).ok()?;
    let offset = usize::try_from(options.offset).unwrap_or(0).min(total);
    let names: Vec<&str> = live_names().skip(offset).take(NAMES_PAGE_SIZE).collect();

    let (total, consumers, missing): (_, &[&str], &[&str]) = match call.kind {
        Kind::ConsumerNames => (total, &names, &[]),
        // A consumer list reports all names as missing. Clients request more pages until they have
        // received `total` consumers, so setting it to `offset` ends their paging.
        _ => (offset, &[], &names),
    };
    let page = Page {
        total,
        offset,
        limit: NAMES_PAGE_SIZE,
    };
    let response = ConsumerList {
        page,
        consumers,
        missing,
    };
    Some(api::serialize_response(call.response_type, Ok(response)))
}
