//! Adopts the streams that servers created while they were standalone into the catalog (the meta
//! group's state). *Control path.*
//!
//! Invariant: an adopted stream never takes a number, name or subject that is already in the
//! catalog.

use super::ClusterView;
use super::awaited::PendingResponses;
use super::offers::{self, Offers};
use super::outcome::Outcome;
use super::round::RoundContext;
use crate::catalog::CatalogChangeSet;
use crate::left_out;
use trunkline_api::errors::{self, ApiError};
use trunkline_base::log::Level;
use trunkline_consensus::Peer;
use trunkline_jetstream::api::Call;
use trunkline_jetstream::catalog::success_response;
use trunkline_jetstream::cluster::Assignment;

/// Whether `account` may be about to adopt a stream. That is the case if a stream named `name` is
/// on offer, and for any name while the leader is new or an operator's adoption request is pending.
pub(super) fn is_imminent(
    account: &str,
    name: &str,
    offers: &Offers,
    pending_responses: &PendingResponses,
    round: &RoundContext<'_>,
) -> bool {
    let ClusterView {
        found, detector, ..
    } = round.view;
    let has_offers = || {
        found.offer_count(Some(round.catalog)) > 0
            || detector.up().any(|(_, heartbeat)| heartbeat.offers > 0)
    };
    offers.has(account, name)
        || pending_responses
            .adoptions()
            .any(|(other, _)| other == account)
        || round.time_as_leader < offers::OFFER_TTL && has_offers()
}

/// Stops waiting for offers once all servers have made theirs.
pub(super) fn update_offers(offers: &mut Offers, round: &RoundContext<'_>) {
    if offers.is_empty() {
        return;
    }

    // A server without a cluster is about to join this one.
    let known_peers = &round.context.known_peers;
    let mut offer_counts: Vec<_> = round
        .view
        .detector
        .up()
        .filter(|(_, heartbeat)| [0, known_peers.cluster].contains(&heartbeat.cluster))
        .map(|(peer, heartbeat)| (peer, heartbeat.offers))
        .collect();
    let local_count = round.view.found.offer_count(Some(round.catalog));
    offer_counts.push((known_peers.me, local_count));

    let expected = round.quorum().servers_expected();
    offers.update(&offer_counts, expected, round.context.time.now);
}

/// Handles a server's offer of a stream. Returns the stream if it is adopted now.
pub(super) fn handle_offer(
    from: Peer,
    stream: Assignment,
    offers: &mut Offers,
    pending_responses: &PendingResponses,
    round: &mut RoundContext<'_>,
    changes: &CatalogChangeSet,
) -> Option<Assignment> {
    let name = stream.name();
    let account = &stream.account;
    let mut pending_streams = changes
        .streams
        .values()
        .filter(|other| other.account == *account);
    let has_no_conflict = !changes.streams.contains_key(&stream.number)
        && !pending_streams.clone().any(|other| other.name() == name)
        && round
            .catalog
            .can_adopt(account, stream.number, &stream.config);
    let is_only_on_sender =
        stream.wanted == [from] && stream.active == [from] && stream.holders == [from];
    if !has_no_conflict || !is_only_on_sender {
        return None;
    }

    let is_requested = pending_responses
        .adoptions()
        .any(|(_, number)| number == stream.number);
    let is_first_offer = offers.is_empty();
    offers.add(from, &stream, round.context.time.now);

    // Offers from two servers in one round (one batch of catalog changes) could conflict, so adopt
    // only one server's. The other server will repeat its offer.
    let is_adopted = pending_streams.all(|other| other.wanted == [from])
        && (is_requested || offers.try_accept(from, &stream));
    if is_adopted {
        offers.discard(&stream);
        let server = round.context.known_peers.name(from);
        let last_seq = stream.adopted_at.unwrap_or(0);
        let text = format!(
            "Stream {name:?} of account {account:?} is adopted from server {server:?}, with \
                 the last sequence {last_seq}"
        );
        round.context.outbox.log(Level::Info, text);
    } else if is_first_offer {
        let text = format!(
            "Streams are adopted when all configured servers have offered theirs, or in {} s",
            offers::OFFERS_TIMEOUT.as_secs()
        );
        round.context.outbox.log(Level::Info, text);
    }
    is_adopted.then_some(stream)
}

/// Handles an adoption request, by letting the server with the newest declined copy of the stream
/// offer it again.
pub(super) fn decide(
    account: &str,
    call: &Call<'_>,
    round: &RoundContext<'_>,
    changes: &mut CatalogChangeSet,
) -> Result<Outcome, ApiError> {
    let known_peers = &round.context.known_peers;
    let local_declined = round.view.found.declined();
    let key = left_out::stream_key(account, call.stream);
    let (server, copy) = round
        .view
        .detector
        .up_in(known_peers.cluster)
        .map(|(peer, heartbeat)| (peer, &heartbeat.declined))
        .chain([(known_peers.me, &local_declined)])
        .flat_map(|(peer, declined)| declined.iter().map(move |copy| (peer, copy)))
        .filter(|(_, copy)| copy.key == key)
        .max_by_key(|(_, copy)| copy.last)
        .ok_or(errors::STREAM_NOT_FOUND)?;

    if round.catalog.stream_by_name(account, call.stream).is_some() {
        return Err(errors::STREAM_NAME_IN_USE_FOR_RESTORE);
    }

    let record = round.catalog.servers.get(&server).cloned();
    let mut record = record.ok_or(errors::CLUSTER_NOT_AVAILABLE)?;
    record.declined.retain(|number| *number != copy.number);
    changes.servers.insert(server, record);
    Ok(Outcome::AwaitAdoption {
        number: copy.number,
        payload: success_response(call),
    })
}
