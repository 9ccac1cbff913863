//! What the streams of the cluster hold, and which server leads them. *Control path.*
//!
//! Leaders tell their figures with the beats. So an account can exceed its limits by what other
//! hosts store in half a second.
//!
//! A server that has just come up gets the lead of some streams from those that lead more, unless
//! an operator has lately chosen their leaders.

use super::Coordinator;
use super::hosts::HomeId;
use crate::cluster::messages::{Figures, Order, Tally};
use crate::cluster::place_of;
use crate::cluster::{BEAT_EVERY, Phase};
use crate::coordinator::catalog::Catalog;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_consensus::Peer;

#[derive(Debug, Default)]
pub(super) struct Usage {
    /// By the number of the stream, with the server that has told them.
    pub(super) streams: BTreeMap<u64, (Figures, Peer)>,
    /// The streams that hosts here lead, and whether they have further replicas.
    led: BTreeMap<u64, (HomeId, bool)>,
    /// Those of them whose figures no beat has had.
    news: BTreeSet<u64>,
    /// A server has come up, so all are news.
    pub(super) tell_all_again: bool,
    /// The hosts of each account, with what they were told. `None` if a host has changed that.
    hosts: BTreeMap<String, BTreeMap<HomeId, Option<Tally>>>,
    /// Accounts whose hosts may have to be told again.
    changed: BTreeSet<String>,
    /// When operators have made leaders step down, and the streams here of which no beat has told.
    stepdowns: BTreeMap<u64, Now>,
    pub(super) untold_stepdowns: Vec<u64>,
    /// Leads that have begun since the last spreading. The news of a stepdown may follow them.
    new_leads: BTreeSet<u64>,
    /// When the hosts are told, and when leads are handed over.
    tell_at: Option<Now>,
    spread_at: Option<Now>,
}

const FIGURES_A_BEAT: usize = 4096;
const NEWS_TOLD_WITHIN: Duration = Duration::from_millis(1);
/// How long a server has been up when it gets leads.
const SPREAD_WHILE: Range<Duration> = Duration::from_secs(10)..Duration::from_secs(120);
const SPREAD_EVERY: Duration = Duration::from_secs(1);
const SPREAD_AT_ONCE: usize = 128;

impl Usage {
    pub(super) fn watch(&mut self, home: HomeId, account: &str) {
        self.hosts
            .entry(account.to_owned())
            .or_default()
            .entry(home)
            .or_insert_with(|| Some(Tally::default()));
        self.changed.insert(account.to_owned());
    }

    pub(super) fn note_changes(&mut self, changed: &BTreeSet<u64>, catalog: &Catalog) {
        for number in changed {
            let stream = catalog.streams.get(number);
            self.changed
                .extend(stream.map(|stream| stream.account.clone()));
            match stream.filter(|stream| stream.phase != Phase::Deleted) {
                Some(stream) => self
                    .led
                    .entry(*number)
                    .and_modify(|it| it.1 = stream.replicas() > 1)
                    .key(),
                None => {
                    self.streams.remove(number);
                    continue;
                }
            };
        }
    }

    pub(super) fn replicated_leads(&self) -> usize {
        self.led
            .values()
            .filter(|(_, is_replicated)| *is_replicated)
            .count()
    }

    /// The figures for the next beat.
    pub(super) fn take_news(&mut self) -> Vec<Figures> {
        if std::mem::take(&mut self.tell_all_again) {
            self.news.extend(self.led.keys());
        }
        let numbers = std::iter::from_fn(|| self.news.pop_first()).take(FIGURES_A_BEAT);
        numbers
            .filter_map(|number| Some(self.streams.get(&number)?.0))
            .collect()
    }
}

impl Coordinator {
    pub(super) fn take_own_figures(&mut self, home: HomeId, figures: Figures) {
        let stream = self
            .seat
            .as_ref()
            .and_then(|seat| seat.catalog.streams.get(&figures.number));
        let is_replicated = stream.is_some_and(|stream| stream.replicas() > 1);
        if self
            .usage
            .led
            .insert(figures.number, (home, is_replicated))
            .is_none()
        {
            // The host has taken the stream off its tally of others, by its own figures.
            let hosts = stream.and_then(|stream| self.usage.hosts.get_mut(&stream.account));
            if let Some(told) = hosts.and_then(|hosts| hosts.get_mut(&home)) {
                *told = None;
            }
            // A scaling keeps the leader, so the catalog's leader must know it.
            self.servers.beat_within(self.time.now, NEWS_TOLD_WITHIN);
            self.usage.new_leads.insert(figures.number);
        }
        self.usage.news.insert(figures.number);
        self.take_figures(self.roster.me, vec![figures]);
    }

    /// An operator has asked a host here to step down.
    pub(super) fn take_stepdown(&mut self, number: u64) {
        self.note_stepdown(number);
        self.usage.untold_stepdowns.push(number);
        self.servers.beat_soon();
    }

    pub(super) fn note_stepdown(&mut self, number: u64) {
        if (self.seat.as_ref()).is_some_and(|seat| seat.catalog.streams.contains_key(&number)) {
            self.usage.stepdowns.insert(number, self.time.now);
        }
    }

    pub(super) fn take_resignation(&mut self, number: u64) {
        self.usage.led.remove(&number);
        self.usage.news.remove(&number);
        let stream = self
            .seat
            .as_ref()
            .and_then(|seat| seat.catalog.streams.get(&number));
        self.usage
            .changed
            .extend(stream.map(|stream| stream.account.clone()));
    }

    pub(super) fn take_figures(&mut self, from: Peer, all: Vec<Figures>) {
        for figures in all {
            // The last beat of a leader may come after the first one of the next.
            let is_later = |(known, _): &(Figures, Peer)| {
                known.lead.0 == figures.lead.0 && known.lead.1 > figures.lead.1
            };
            if self
                .usage
                .streams
                .get(&figures.number)
                .is_some_and(is_later)
            {
                continue;
            }
            // A server that has just started gets figures before it has the catalog.
            let stream = self
                .seat
                .as_ref()
                .and_then(|seat| seat.catalog.streams.get(&figures.number));
            if stream.is_some_and(|it| it.phase != Phase::Deleted)
                || !self.membership.has_been_current
            {
                self.usage.streams.insert(figures.number, (figures, from));
            }
            if let Some(stream) =
                stream.filter(|stream| !self.usage.changed.contains(&stream.account))
            {
                self.usage.changed.insert(stream.account.clone());
            }
        }
    }

    pub(super) fn run_usage(&mut self) {
        let now = self.time.now;
        if self.usage.tell_at.is_none_or(|at| at <= now) && !self.usage.changed.is_empty() {
            self.usage.tell_at = Some(now.after(BEAT_EVERY / 2));
            for account in std::mem::take(&mut self.usage.changed) {
                self.tell_hosts_of(&account);
            }
        }
        if self.usage.spread_at.is_none_or(|at| at <= now) {
            self.usage.spread_at = Some(now.after(SPREAD_EVERY));
            let stepdowns = &mut self.usage.stepdowns;
            stepdowns.retain(|_, at| now.since(*at) < SPREAD_WHILE.end);
            self.spread_leads();
            self.usage.new_leads.clear();
        }
    }

    fn tell_hosts_of(&mut self, account: &str) {
        let (Some(seat), Some(hosts)) = (&self.seat, self.usage.hosts.get_mut(account)) else {
            return;
        };
        let (mut all, mut own) = (Tally::default(), BTreeMap::<HomeId, Tally>::new());
        for stream in seat.catalog.of_account(account) {
            let bytes = self
                .usage
                .streams
                .get(&stream.number)
                .map_or(0, |(it, _)| it.bytes);
            let (tier, kind) = (stream.replicas(), place_of(stream.config.storage));
            all[tier][kind] = all[tier][kind].saturating_add(bytes);
            if let Some((home, _)) = self.usage.led.get(&stream.number) {
                let sum = &mut own.entry(*home).or_default()[tier][kind];
                *sum = sum.saturating_add(bytes);
            }
        }
        let mut letters = Vec::new();
        for (home, told) in hosts {
            let own = own.get(home).copied().unwrap_or_default();
            let others =
                std::array::from_fn(|tier| [0, 1].map(|kind| all[tier][kind] - own[tier][kind]));
            if told.replace(others) != Some(others) {
                letters.push((*home, others));
            }
        }
        for ((account, shard), tally) in letters {
            self.order((account, Some(shard)), Order::Elsewhere(Box::new(tally)));
        }
    }

    fn spread_leads(&mut self) {
        let (now, own) = (self.time.now, self.usage.replicated_leads());
        let fresh = self.servers.heard.iter().filter(|(peer, one)| {
            let is_fresh = one
                .up_since
                .is_some_and(|since| SPREAD_WHILE.contains(&now.since(since)));
            is_fresh && self.roster.can_lead(**peer) && one.beat.leads + 1 < own
        });
        let (Some((leads, to)), Some(seat)) = (
            fresh.map(|(peer, one)| (one.beat.leads, *peer)).min(),
            &self.seat,
        ) else {
            return;
        };
        // It gives back only what was placed to be led there, and other servers do the same.
        let suits = |number: &u64| {
            let is_chosen =
                self.usage.stepdowns.contains_key(number) || self.usage.new_leads.contains(number);
            let stream = seat.catalog.streams.get(number).filter(|_| !is_chosen);
            stream.is_some_and(|it| {
                it.wanted.first() == Some(&to) && it.voters.contains(&to) && it.is_settled()
            })
        };
        let chosen = self.usage.led.iter().filter(|(number, _)| suits(number));
        let chosen = chosen.take(((own - leads) / 2).min(SPREAD_AT_ONCE));
        for (number, (account, shard)) in chosen
            .map(|(number, it)| (*number, it.0))
            .collect::<Vec<_>>()
        {
            self.order((account, Some(shard)), Order::HandOver(number, to));
        }
    }
}
