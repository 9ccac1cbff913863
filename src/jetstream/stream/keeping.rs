//! The stream of an account's MQTT clients runs their keeper while it serves. *Hot path* of MQTT.

use super::Rest;
use super::{Line, Quota, Role, Stream, Want};
use crate::consumer::Moment;
use crate::mqtt::channel::keeper_subject;
use crate::mqtt::records::Content;
use crate::mqtt::{Io, Keeper, PEERS, STREAM, peer_subject};
use std::collections::VecDeque;
use trunkline_base::clock::Now;
use trunkline_configuration::config::mqtt::COPY_PREFIXES;
use trunkline_log::{Log, Storage};

#[derive(Debug, Default)]
pub(super) struct Keeping {
    pub(super) keeper: Option<Keeper>,
    is_listening: bool,
    wants: VecDeque<Want>,
}

impl Keeping {
    pub(super) fn of_stream(name: &str) -> Option<Box<Keeping>> {
        (name == STREAM).then(Box::default)
    }

    pub(super) fn next_want(&mut self) -> Option<Want> {
        let warning = || Some(Want::Warn(self.keeper.as_mut()?.warnings.pop()?));
        self.wants.pop_front().or_else(warning)
    }
}

impl Stream {
    pub fn has_keeper(&self) -> bool {
        self.keeping.is_some()
    }

    pub(super) fn keeper(&self) -> Option<&Keeper> {
        self.keeping.as_ref()?.keeper.as_ref()
    }

    fn with_keeper<T>(
        &mut self,
        quota: &Quota,
        act: impl FnOnce(&mut Keeper, &mut Io<'_>) -> T,
    ) -> Option<T> {
        let disk = self
            .server
            .capacity
            .disk
            .room()
            .saturating_sub(self.log.room_for_copies());
        let has_room = quota.has_index && self.log.fault().is_none() && !self.is_disk_full();
        let room = match self.log.storage() {
            _ if !has_room || self.config.sealed => 0,
            Storage::File => quota.account.min(quota.server).min(disk),
            Storage::Memory => quota.account.min(quota.server),
        };
        let replies = &mut self.replies;
        let mut io = Io {
            log: &mut self.log,
            time: self.time,
            room,
            may_grow: self.allowance > 0 && room > 0,
            payload_max: self.server.max_payload,
            say: &mut |log: &Log, message: [&[u8]; 4]| replies.publish(log, message),
        };
        Some(act(self.keeping.as_mut()?.keeper.as_mut()?, &mut io))
    }

    /// Does one slice of the keeper's work. Only for a stream that serves.
    pub fn run_keeper(&mut self, quota: &Quota, time: Moment) -> Rest {
        let can_run = self.is_ready() && self.role == Role::Leading && !self.is_restoring;
        let Some(own) = self.keeping.as_mut().filter(|_| can_run) else {
            return Rest::Idle;
        };
        let (log, created) = (&self.log, self.created.nanos());
        let keeper = (own.keeper).get_or_insert_with(|| {
            let mut keeper = Keeper::new(log, created, self.random.next_u64());
            self.server
                .site
                .into_iter()
                .for_each(|site| keeper.join(site));
            keeper
        });
        if keeper.is_loaded() && !std::mem::replace(&mut own.is_listening, true) {
            let domain = Some(&*self.server.domain).filter(|it| !it.is_empty());
            own.wants.extend([
                Want::Listen(Line::Agents, Some(keeper_subject(""))),
                Want::Listen(Line::AgentsOfDomain, domain.map(keeper_subject)),
            ]);
            let lines = [Line::QueuedCopies, Line::RetainedCopies]
                .into_iter()
                .zip(COPY_PREFIXES);
            let wants = lines.map(|(line, prefix)| Want::Listen(line, Some(format!("{prefix}>"))));
            let wants = wants.chain([
                Want::Listen(Line::Peers, Some(PEERS.to_owned())),
                Want::Listen(Line::PeersToOwn, Some(peer_subject(keeper.id()))),
            ]);
            own.wants
                .extend(wants.filter(|_| self.server.site.is_some()));
        }
        self.time = time;
        self.with_keeper(quota, Keeper::run).unwrap_or(Rest::Idle)
    }

    /// Takes the frame of an agent. The stream must run then.
    pub fn take_for_keeper(&mut self, frame: &[u8], time: Moment) {
        self.time = time;
        self.with_keeper(&Quota::UNLIMITED, |keeper, io| keeper.take(frame, io));
    }

    /// Takes the message of another JetStream's client or keeper. The stream must run then.
    pub fn take_copy_for_keeper(&mut self, copy: Content<'_>, quota: &Quota, time: Moment) {
        self.time = time;
        self.with_keeper(quota, |keeper, io| keeper.take_copy(copy, io));
    }

    /// The stream is deleted, or ceases to lead, or the server stops.
    pub fn stop_keeper(&mut self) {
        if let Some(own) = &mut self.keeping {
            (own.keeper, own.is_listening) = (None, false);
            let lines = [
                Line::Agents,
                Line::AgentsOfDomain,
                Line::QueuedCopies,
                Line::RetainedCopies,
                Line::Peers,
                Line::PeersToOwn,
            ];
            own.wants.extend(lines.map(|it| Want::Listen(it, None)));
        }
    }

    #[inline]
    pub fn keeper_next_time(&self, time: Moment) -> Now {
        self.keeper()
            .map_or(Now::NEVER, |keeper| keeper.next_time(time))
    }
}
