//! Adopts the streams that servers created while they were standalone into the catalog (the meta
//! group's state). *Control path.*
//!
//! Invariant: an adopted stream never takes a number, name or subject that is already in the
//! catalog.

use super::ClusterView;
use super::awaited::AwaitedAnswers;
use super::offers::{self, Offers};
use super::outcome::Outcome;
use super::round::RoundContext;
use crate::catalog::CatalogChangeSet;
use crate::left_out;
use trunkline_api::errors::{self, ApiError};
use trunkline_api::patterns::Comparison;
use trunkline_base::budget::Meter;
use trunkline_base::log::Level;
use trunkline_consensus::Peer;
use trunkline_jetstream::api::{self, Call, Success};
use trunkline_jetstream::cluster::Assignment;

/// Whether `account` may be about to adopt a stream. That is the case if a stream named `name` is
/// on offer, and for any name while the leader is new or an operator's adoption request is pending.
pub(super) fn is_imminent(
    account: &str,
    name: &str,
    offers: &Offers,
    awaited: &AwaitedAnswers,
    round: &RoundContext<'_>,
) -> bool {
    let ClusterView {
        found, detector, ..
    } = round.view;
    let has_offers = || {
        found.offer_count(Some(round.catalog)) > 0 || detector.up().any(|(_, beat)| beat.offers > 0)
    };
    offers.has(account, name)
        || awaited.adoptions().any(|(other, _)| other == account)
        || round.led_for < offers::OFFER_FOR && has_offers()
}

/// Stops waiting for offers once all servers have made theirs.
pub(super) fn review_offers(offers: &mut Offers, round: &RoundContext<'_>) {
    if offers.is_empty() {
        return;
    }
    // A server without a cluster is about to join this one.
    let others = round.view.detector.up();
    let others =
        others.filter(|(_, beat)| [0, round.context.known_peers.cluster].contains(&beat.cluster));
    let mut up: Vec<_> = others.map(|(peer, beat)| (peer, beat.offers)).collect();
    up.push((
        round.context.known_peers.me,
        round.view.found.offer_count(Some(round.catalog)),
    ));
    let expected = round.quorum().servers_expected();
    offers.review(&up, expected, round.context.time.now);
}

/// Handles a server's offer of a stream. Returns the stream if it is adopted now.
pub(super) fn handle_offer(
    from: Peer,
    stream: Assignment,
    offers: &mut Offers,
    awaited: &AwaitedAnswers,
    round: &mut RoundContext<'_>,
    draft: &CatalogChangeSet,
) -> Option<Assignment> {
    let name = stream.name();
    let account = &stream.account;
    let meter = Meter::default();
    let catalog = &mut *round.catalog;
    let mut drafted = draft.streams.values().filter(|it| it.account == *account);
    let subjects = &stream.config.subjects;
    let is_free = !catalog.streams.contains_key(&stream.number)
        && !draft.streams.contains_key(&stream.number)
        && catalog.named(account, name).is_none()
        && !drafted.clone().any(|it| it.name() == name)
        && catalog
            .are_free(account, subjects, &[], Comparison::unlimited(&meter))
            .is_ok();
    let is_only_there = [&stream.wanted, &stream.active, &stream.holders]
        .iter()
        .all(|servers| **servers == [from]);
    if !is_free || !is_only_there {
        return None;
    }
    let is_ordered = awaited
        .adoptions()
        .any(|(_, number)| number == stream.number);
    let is_first = offers.is_empty();
    offers.add(from, &stream, round.context.time.now);
    // Offers from two servers in one round (one batch of catalog changes) could conflict, so adopt
    // only one server's. The other server will repeat its offer.
    let is_taken =
        drafted.all(|it| it.wanted == [from]) && (is_ordered || offers.take(from, &stream));
    if is_taken {
        offers.close(&stream);
        let server = round.context.known_peers.name(from);
        let last = stream.adopted_at.unwrap_or(0);
        let text = format!(
            "Stream {name:?} of account {account:?} is adopted from server {server:?}, with \
                 the last sequence {last}"
        );
        round.context.outbox.log(Level::Info, text);
    } else if is_first {
        let text = format!(
            "Streams are adopted when all configured servers have offered theirs, or in {} s",
            offers::WAIT_MAX.as_secs()
        );
        round.context.outbox.log(Level::Info, text);
    }
    is_taken.then_some(stream)
}

/// Handles an adoption request, by letting the server with the newest declined copy of the stream
/// offer it again.
pub(super) fn decide(
    account: &str,
    call: &Call<'_>,
    round: &RoundContext<'_>,
    draft: &mut CatalogChangeSet,
) -> Result<Outcome, ApiError> {
    let own = round.view.found.declined();
    let key = left_out::key_of(account, call.stream);
    let others = round.view.detector.up_in(round.context.known_peers.cluster);
    let all = others.map(|(peer, beat)| (peer, &beat.declined));
    let copies = all
        .chain([(round.context.known_peers.me, &own)])
        .flat_map(|(peer, all)| all.iter().map(move |copy| (peer, copy)));
    let newest = copies
        .filter(|(_, copy)| copy.key == key)
        .max_by_key(|(_, copy)| copy.last);
    let (server, copy) = newest.ok_or(errors::STREAM_NOT_FOUND)?;
    if round.catalog.named(account, call.stream).is_some() {
        return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
    }
    let record = round.catalog.servers.get(&server).cloned();
    let mut record = record.ok_or(errors::CLUSTER_NOT_AVAILABLE)?;
    record.declined.retain(|number| *number != copy.number);
    draft.servers.insert(server, record);
    let payload = api::answer(call.answer, Ok(Success::DONE));
    Ok(Outcome::Adoption(copy.number, payload))
}
