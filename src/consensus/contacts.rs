//! Tracks the members from which frames (messages within the Raft group) were received, and pending
//! join requests. *Hot path.*

use super::{Members, Peer};
use std::time::Duration;
use trunkline_base::clock::Now;

#[derive(Debug, Default)]
pub(super) struct Contacts {
    heard: Vec<Contact>,
    /// Pending join requests, as `(server, member id)`. There is at most one per server. Only a
    /// leader has any.
    joining: Vec<(Peer, u64)>,
}

#[derive(Debug)]
struct Contact {
    member: u64,
    server: Peer,
    heard_at: Now,
    /// The server asked to join, and reported that it is not replacing existing files.
    has_joined_empty: bool,
}

/// Maximum number of non-member senders that are remembered.
const STRANGERS_MAX: usize = 8;
/// Maximum number of pending join requests, in addition to one per member.
const FURTHER_JOINING_MAX: usize = 64;

impl Contacts {
    #[inline]
    pub(super) fn note_frame(&mut self, member: u64, server: Peer, members: &Members, now: Now) {
        if let Some(known) = self.heard.iter_mut().find(|it| it.member == member) {
            known.server = server;
            known.heard_at = now;
            return;
        }
        if self.heard.len() >= members.0.len() + STRANGERS_MAX {
            self.heard.retain(|it| members.get(it.member).is_some());
        }
        self.heard.push(Contact {
            member,
            server,
            heard_at: now,
            has_joined_empty: false,
        });
    }

    /// Records that the member has asked to join, and is not replacing existing files.
    pub(super) fn note_empty(&mut self, member: u64) {
        let mut known = self.heard.iter_mut();
        if let Some(contact) = known.find(|it| it.member == member) {
            contact.has_joined_empty = true;
        }
    }

    fn get(&self, member: u64) -> Option<&Contact> {
        self.heard.iter().find(|it| it.member == member)
    }

    pub(super) fn server_of(&self, member: u64) -> Option<Peer> {
        self.get(member).map(|it| it.server)
    }

    /// Time since the last frame from `member`.
    pub(super) fn silence_of(&self, member: u64, now: Now) -> Option<Duration> {
        self.get(member).map(|it| now.since(it.heard_at))
    }

    pub(super) fn has_joined_empty(&self, member: u64) -> bool {
        self.get(member).is_some_and(|it| it.has_joined_empty)
    }

    pub(super) fn add_joining(&mut self, server: Peer, member: u64, members: &Members) {
        self.joining.retain(|(other, _)| *other != server);
        if self.joining.len() < members.0.len() + FURTHER_JOINING_MAX {
            self.joining.push((server, member));
        }
    }

    pub(super) fn joining(&self) -> &[(Peer, u64)] {
        &self.joining
    }

    pub(super) fn retain_joining(&mut self, goes_on: impl FnMut(&(Peer, u64)) -> bool) {
        self.joining.retain(goes_on);
    }

    pub(super) fn check_invariants(&self) {
        let Contacts { heard, joining } = self;
        for (place, contact) in heard.iter().enumerate() {
            assert!(heard[..place].iter().all(|it| it.member != contact.member));
        }
        for (place, (server, _)) in joining.iter().enumerate() {
            assert!(joining[..place].iter().all(|(other, _)| other != server));
        }
    }
}
