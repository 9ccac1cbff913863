//! Lists the consumers of an unavailable stream, from the definitions in the catalog (the meta
//! group's state). *Control path.*

use super::catalog::Catalog;
use super::definitions;
use serde::Serialize;
use trunkline_api::json;
use trunkline_jetstream::api::{self, Call, Kind, NamesRequest, Page, Server};
use trunkline_jetstream::catalog::{NAMES_SHOWN, read};
use trunkline_jetstream::cluster::Assignment;
use trunkline_jetstream::cluster::DELETED_MARK;

#[derive(Debug, Default, Serialize)]
struct Listed<'a> {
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
    definitions::of_stream(log, stream.number).next()?;
    let all = || {
        let all = definitions::of_stream(log, stream.number);
        all.filter_map(|(name, it)| (!it.starts_with(DELETED_MARK)).then_some(name))
    };
    let total = all().count();
    let mut options = NamesRequest::default();
    if json::has_options(body) {
        options = read(body, server).ok()?;
    }
    let offset = usize::try_from(options.offset).unwrap_or(0).min(total);
    let names: Vec<&str> = all().skip(offset).take(NAMES_SHOWN).collect();
    let (total, consumers, missing): (_, &[&str], &[&str]) = match call.kind {
        Kind::ConsumerNames => (total, &names, &[]),
        // A consumer list reports all names as missing. Clients request more pages until they have
        // received `total` consumers, so setting it to `offset` ends their paging.
        _ => (offset, &[], &names),
    };
    let page = Page {
        total,
        offset,
        limit: NAMES_SHOWN,
    };
    let listed = Listed {
        page,
        consumers,
        missing,
    };
    Some(api::answer(call.answer, Ok(listed)))
}
