//! Requests of the system account: about the catalog's leader, servers, and whole accounts.
//! *Control path.*
//!
//! Invariant: a request that another account has made through an import is not one of these.

use super::deciding::Outcome;
use super::{Coordinator, Network};
use crate::advisory::{ClusterEvent, Origin};
use crate::api::{self, Call, Kind, StreamInfo, Success};
use crate::catalog::read;
use crate::cluster::messages::{Asked, Blob};
use crate::cluster::stepdown::successor;
use crate::cluster::{Assignment, Phase};
use crate::coordinator::catalog::{Draft, ServerRecord};
use crate::coordinator::placement::unmet_tags;
use crate::errors::{self, ApiError};
use crate::json::{self, Time};
use crate::stream::{self, Publication};
use serde::{Deserialize, Serialize};
use trunkline_base::log::Level;
use trunkline_consensus::{Peer, majority};
use trunkline_protocols::events::client_info::{ClientInfo, REQUEST_INFO};
use trunkline_protocols::protocol::headers;

pub(super) const RESCUE_SUBJECT: &str = "$JS.API.META.RESCUE";

/// What an operator wants.
#[derive(Clone, Copy, Debug)]
enum Wish<'a> {
    StepDown,
    Rescue,
    RemoveServer,
    EvacuateServer,
    Purge(&'a str),
    /// With the account and the stream.
    Move(&'a str, &'a str),
    CancelMove(&'a str, &'a str),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiMetaServerRemoveRequest")]
struct ServerRequest {
    peer: String,
    peer_id: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiMetaServerStreamMoveRequest")]
struct MoveRequest {
    server: String,
    cluster: String,
    domain: String,
    tags: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename = "JSApiMetaRescueRequest")]
struct RescueRequest {
    quorum_needed: i64,
}

#[derive(Debug, Default, Serialize)]
struct Rescued {
    server: String,
    server_id: String,
    #[serde(skip_serializing_if = "json::is_default")]
    prev_quorum: usize,
    #[serde(skip_serializing_if = "json::is_default")]
    new_quorum: usize,
}

#[derive(Debug, Default, Serialize)]
struct Purged {
    initiated: bool,
}

/// Bytes of a request.
const BODY_BYTES_MAX: usize = 64 << 10;

impl<'a> Wish<'a> {
    /// With the type of its answer.
    fn of(subject: &'a str) -> Option<(Wish<'a>, &'static str)> {
        macro_rules! answer {
            ($name:literal) => {
                concat!("io.nats.jetstream.api.v1.", $name, "_response")
            };
        }
        let tokens: Vec<&str> = subject.strip_prefix("$JS.API.")?.split('.').collect();
        Some(match tokens[..] {
            ["META", "LEADER", "STEPDOWN"] => (Wish::StepDown, answer!("meta_leader_stepdown")),
            ["META", "RESCUE"] => (Wish::Rescue, answer!("meta_rescue")),
            ["SERVER", "REMOVE"] => (Wish::RemoveServer, answer!("meta_server_remove")),
            ["SERVER", "EVACUATE"] => (Wish::EvacuateServer, answer!("meta_server_evacuate")),
            ["ACCOUNT", "PURGE", account] => (Wish::Purge(account), answer!("account_purge")),
            ["ACCOUNT", "STREAM", "MOVE", account, stream] => {
                (Wish::Move(account, stream), answer!("stream_update"))
            }
            ["ACCOUNT", "STREAM", "CANCEL_MOVE", account, stream] => {
                (Wish::CancelMove(account, stream), answer!("stream_update"))
            }
            _ => return None,
        })
    }
}

pub(super) fn refusal(subject: &str, error: ApiError) -> Vec<u8> {
    api::answer(
        Wish::of(subject).map_or("", |(_, answer)| answer),
        Err::<Success, _>(error),
    )
}

impl Coordinator {
    /// Takes a message to the API in the system account. Each server gets one about a rescue.
    pub(super) fn take_of_operator(&mut self, message: &Publication<'_>, is_rescue: bool) {
        let is_foreign = |(name, value): (&[u8], &[u8])| {
            let client = || serde_json::from_slice::<ClientInfo>(value).ok();
            name == REQUEST_INFO.as_bytes()
                && client().is_none_or(|it| it.account != self.setup.system_account)
        };
        let Ok(subject) = std::str::from_utf8(message.subject.as_bytes()) else {
            return;
        };
        if headers::iter(message.headers).any(is_foreign) || message.payload.len() > BODY_BYTES_MAX
        {
            return;
        }
        let asked = Asked {
            account: self.setup.system_account.clone(),
            origin: self.roster.me,
            subject: subject.to_owned(),
            reply: Blob(message.reply.to_vec()),
            headers: Blob(message.headers.to_vec()),
            body: Blob(message.payload.to_vec()),
            ..Asked::default()
        };
        match (Wish::of(subject), Call::of(subject.as_bytes())) {
            (Some((Wish::Rescue, answer)), _) if is_rescue => {
                let (server, server_id) =
                    (self.setup.server.name.clone(), self.setup.server_id.clone());
                let quorums = self.begin_rescue(message.payload);
                let (prev_quorum, new_quorum) = quorums.clone().unwrap_or_default();
                let rescued = Rescued {
                    server,
                    server_id,
                    prev_quorum,
                    new_quorum,
                };
                self.answer(asked, api::write(answer, quorums.err(), rescued), false);
            }
            (Some((Wish::Rescue, _)), _) | (None, None) => {}
            (Some(_), _) => self.hold(asked),
            (None, Some(mut call)) => {
                if call.kind != Kind::AccountInfo {
                    call.answer = "io.nats.jetstream.api.v1.system_response";
                }
                self.answer(
                    asked.clone(),
                    stream::refusal(&call, errors::NOT_ENABLED_FOR_ACCOUNT),
                    true,
                );
            }
        }
    }

    /// Returns the servers that the catalog has needed, and those that the rescue needs.
    fn begin_rescue(&mut self, body: &[u8]) -> Result<(usize, usize), ApiError> {
        if json::is_empty(body) {
            return Err(errors::BAD_REQUEST);
        }
        let RescueRequest { quorum_needed } = read(body, &self.setup.server)?;
        let needed = usize::try_from(quorum_needed)
            .ok()
            .filter(|it| *it > 0)
            .ok_or(errors::BAD_REQUEST)?;
        let Some(group) = self.seat.as_ref().map(|seat| &seat.replica.group) else {
            let ordered = self.order_founding(needed);
            ordered.map_err(|why| errors::CLUSTER_RESCUE.with(why))?;
            return Ok((self.servers_expected(), needed));
        };
        if group.leader().is_some() {
            return Err(errors::CLUSTER_RESCUE.with("meta leader is known"));
        }
        let before = majority(group.members().voters().count());
        self.membership.begin_rescue(needed, self.time.now);
        self.servers.beat_soon();
        self.log(
            Level::Warn,
            format!("JetStream rescue requested: {needed} servers go on without the others"),
        );
        let server = self.setup.server.name.clone();
        self.tell(&ClusterEvent::Rescue {
            server: &server,
            before,
            needed,
        });
        Ok((before, needed))
    }

    pub(super) fn decide_for_operator(
        &mut self,
        asked: &Asked,
        draft: &mut Draft,
        network: &mut dyn Network,
    ) -> Result<Outcome, ApiError> {
        let wish = Wish::of(&asked.subject).filter(|_| asked.account == self.setup.system_account);
        let ((wish, answer), body) = (wish.ok_or(errors::BAD_REQUEST)?, &asked.body.0[..]);
        match wish {
            Wish::StepDown => {
                let (seat, now) = (
                    self.seat.as_ref().expect("the leader has a seat"),
                    self.time.now,
                );
                let next = successor(
                    &seat.replica.group,
                    body,
                    &self.roster,
                    &self.setup.server,
                    now,
                )?;
                return Ok(Outcome::StepDown(
                    next,
                    api::answer(answer, Ok(Success::DONE)),
                ));
            }
            Wish::RemoveServer => self.dismiss(body, true, draft)?,
            Wish::EvacuateServer => self.dismiss(body, false, draft)?,
            Wish::Purge(account) => {
                self.log(
                    Level::Info,
                    format!("Purge request for account {account:?}"),
                );
                for stream in self.catalog().of_account(account) {
                    draft.put(Assignment {
                        phase: Phase::Deleted,
                        ..(**stream).clone()
                    });
                }
                let payload = api::answer(answer, Ok(Purged { initiated: true }));
                return Ok(Outcome::Removal(
                    draft.streams.keys().copied().collect(),
                    payload,
                ));
            }
            Wish::Move(account, name) | Wish::CancelMove(account, name) => {
                let stream = self
                    .catalog()
                    .named(account, name)
                    .ok_or(errors::STREAM_NOT_FOUND)?;
                let can_change = self.is_led(stream, network) || self.lacks_server(stream);
                if stream.previous.is_some() || !can_change {
                    return Ok(Outcome::Later);
                }
                let new = match wish {
                    Wish::Move(..) => self.move_off(stream, body)?,
                    _ => self.cancel_move(stream)?,
                };
                let (config, created, time) = (
                    new.config.clone(),
                    new.created,
                    Time::since_epoch(self.time.wall),
                );
                draft.put(new);
                let info = StreamInfo {
                    config,
                    created,
                    time,
                    ..StreamInfo::default()
                };
                return Ok(Outcome::Answer(api::answer(answer, Ok(Some(info)))));
            }
            Wish::Rescue => return Err(errors::BAD_REQUEST),
        }
        Ok(Outcome::Answer(api::answer(answer, Ok(Success::DONE))))
    }

    /// A server gets no more streams, and loses those that it has.
    fn dismiss(
        &mut self,
        body: &[u8],
        is_removed: bool,
        draft: &mut Draft,
    ) -> Result<(), ApiError> {
        if json::is_empty(body) {
            return Err(errors::BAD_REQUEST);
        }
        let ServerRequest { peer, peer_id } = read(body, &self.setup.server)?;
        let peer = self
            .roster
            .find(if peer_id.is_empty() { &peer } else { &peer_id });
        let record = peer
            .and_then(|peer| self.catalog().servers.get(&peer))
            .filter(|it| !it.is_removed);
        let (peer, record) = peer
            .zip(record.cloned())
            .ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)?;
        if is_removed
            && self
                .catalog()
                .servers
                .values()
                .filter(|it| !it.is_removed)
                .count()
                == 1
        {
            return Err(errors::BAD_REQUEST);
        }
        if is_removed {
            self.tell(&ClusterEvent::ServerRemoved {
                server: &record.name,
                peer: &peer.to_string(),
            });
        } else {
            self.check_evacuation(peer)?;
        }
        draft.servers.insert(
            peer,
            ServerRecord {
                dismissed: Some(self.boot_of(peer)),
                is_removed,
                ..record
            },
        );
        Ok(())
    }

    /// Checks that each stream can leave a server.
    fn check_evacuation(&self, server: Peer) -> Result<(), ApiError> {
        let streams = self.catalog().streams.values();
        let mut alone = streams.filter(|it| it.phase != Phase::Deleted && it.wanted == [server]);
        let Some(stuck) = alone.find(|it| self.take_off(it, server, false).is_none()) else {
            return Ok(());
        };
        let text = format!(
            "{}: the only replica of stream {:?} of account {:?} cannot move to another server",
            errors::PEER_REMAP.description,
            stuck.name(),
            stuck.account
        );
        Err(ApiError {
            description: text.into(),
            ..errors::PEER_REMAP
        })
    }

    /// Replaces one server of a stream: the named one, or else preferably one that lacks a tag.
    fn move_off(&self, stream: &Assignment, body: &[u8]) -> Result<Assignment, ApiError> {
        let MoveRequest {
            server,
            cluster,
            domain,
            tags,
        } = read(body, &self.setup.server)?;
        let is_meant = |peer: &Peer| {
            (cluster.is_empty() || cluster == self.roster.cluster_of(&[*peer]))
                && (domain.is_empty() || domain == self.setup.server.domain)
        };
        let mut config = stream.config.clone();
        config.placement.get_or_insert_default().tags.extend(tags);
        let suits = |peer: &Peer| {
            let presence = self.roster.servers.get(peer);
            presence.is_some_and(|it| unmet_tags(&config, it).next().is_none())
        };
        let peer = match server.is_empty() {
            true => stream.wanted.iter().copied().min_by_key(suits),
            false => self.roster.find(&server).filter(is_meant),
        };
        let peer = peer.ok_or(errors::CLUSTER_SERVER_NOT_MEMBER)?;
        if !stream.wanted.contains(&peer) {
            return Err(errors::CLUSTER_PEER_NOT_MEMBER);
        }
        if !stream.is_settled() {
            return Err(errors::STREAM_MOVE_IN_PROGRESS);
        }
        let clusters = self.roster.clusters_from(&stream.wanted);
        self.without_in(stream, &config, peer, &clusters)
    }

    /// Tells the system account that this server leads the catalog now.
    pub(super) fn announce_lead(&mut self) {
        let mut cluster = self.report(self.time.now).cluster;
        // Unlike the advisory of a stream, it has the peer id.
        cluster.leader = self.roster.me.to_string();
        self.tell(&ClusterEvent::CatalogLeader(&cluster));
    }

    fn tell(&mut self, event: &ClusterEvent<'_>) {
        let (id, time) = (self.names.name(), Time::since_epoch(self.time.wall));
        let origin = Origin {
            id: &id,
            time,
            domain: &self.setup.server.domain,
        };
        let payload = event.payload(&origin, &self.setup.cluster_name, "");
        self.wire.messages.push_back((event.subject(), payload));
    }
}
