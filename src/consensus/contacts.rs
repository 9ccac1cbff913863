//! Tracks the members from which frames (messages within the Raft group) were received, and pending
//! join requests. *Hot path.*

use super::members::MemberAddress;
use super::{Members, Peer, is_unique_by};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

#[derive(Debug, Default)]
pub(super) struct Contacts {
    contacts: Vec<Contact>,
    /// The members that have asked to join, at most one per server. Only a leader has any.
    pub(super) join_requests: Vec<MemberAddress>,
}

#[derive(Debug)]
struct Contact {
    member: u64,
    server: Peer,
    last_frame_at: MonoTime,
    /// The server asked to join, and reported that it is not replacing existing files.
    has_joined_empty: bool,
}

/// Maximum number of non-member senders that are remembered.
const NON_MEMBERS_MAX: usize = 8;
/// Maximum number of pending join requests, in addition to one per member.
const EXTRA_JOIN_REQUESTS_MAX: usize = 64;

impl Contacts {
    #[inline]
    pub(super) fn record_frame(
        &mut self,
        member: u64,
        server: Peer,
        members: &Members,
        now: MonoTime,
    ) {
        if let Some(contact) = self.get_mut(member) {
            contact.server = server;
            contact.last_frame_at = now;
            return;
        }

        if self.contacts.len() >= members.0.len() + NON_MEMBERS_MAX {
            self.contacts
                .retain(|entry| members.get(entry.member).is_some());
        }
        self.contacts.push(Contact {
            member,
            server,
            last_frame_at: now,
            has_joined_empty: false,
        });
    }

    /// Records that the member has asked to join, and is not replacing existing files.
    pub(super) fn record_joined_empty(&mut self, member: u64) {
        if let Some(contact) = self.get_mut(member) {
            contact.has_joined_empty = true;
        }
    }

    fn get(&self, member: u64) -> Option<&Contact> {
        self.contacts.iter().find(|entry| entry.member == member)
    }

    #[inline]
    fn get_mut(&mut self, member: u64) -> Option<&mut Contact> {
        self.contacts
            .iter_mut()
            .find(|entry| entry.member == member)
    }

    pub(super) fn server_of(&self, member: u64) -> Option<Peer> {
        self.get(member).map(|entry| entry.server)
    }

    /// Time since the last frame from `member`.
    pub(super) fn time_since_contact(&self, member: u64, now: MonoTime) -> Option<Duration> {
        self.get(member).map(|entry| now.since(entry.last_frame_at))
    }

    pub(super) fn has_joined_empty(&self, member: u64) -> bool {
        self.get(member).is_some_and(|entry| entry.has_joined_empty)
    }

    pub(super) fn add_join_request(&mut self, joiner: MemberAddress, member_count: usize) {
        self.join_requests.retain(|other| other.peer != joiner.peer);
        if self.join_requests.len() < member_count + EXTRA_JOIN_REQUESTS_MAX {
            self.join_requests.push(joiner);
        }
    }

    pub(super) fn check_invariants(&self) {
        let Contacts {
            contacts,
            join_requests,
        } = self;
        assert!(is_unique_by(contacts, |contact| contact.member));
        assert!(is_unique_by(join_requests, |joiner| joiner.peer));
    }
}
