//! The headers of wills, and the wills that a server has published while it was cut off. *Per
//! connection.*
//!
//! Such a *local* will counts as a message of another JetStream. So clean sessions take it from the
//! router only, and persistent ones only from their queues, when the session store is back.

use super::records::{Content, Record, Will};
use super::{Io, Key, RETAINED, SessionStore};
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::stream::Rest;
use trunkline_log::Sequence;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::{self, Envelope};
use trunkline_protocols::protocol::mqtt::{Reason, sparkplug};

/// No session store has this id, or its site.
const ELSEWHERE: u64 = u64::MAX - 1;
/// The agents of a server that was cut off all come back within this time.
const FAREWELL_WAIT: Duration = Duration::from_secs(3);

/// The wills of connections that were taken over while their agents were out of reach. Only their
/// farewells tell whether they are cancelled, published or still due.
#[derive(Debug, Default)]
pub(super) struct UndecidedWills {
    /// By token, each with the end of the log at the takeover.
    by_token: BTreeMap<u64, (Box<[u8]>, Sequence)>,
    deadlines: VecDeque<(Now, u64)>,
}

impl UndecidedWills {
    pub(super) fn next_time(&self) -> Now {
        self.deadlines.front().map_or(Now::NEVER, |(at, _)| *at)
    }
}

/// The headers of a will that is published at this time of day.
pub(super) fn stamped_headers(will: Content<'_>, wall: u64) -> Cow<'_, [u8]> {
    if !sparkplug::is_death(will.subject) {
        return will.headers.into();
    }
    let time = (wall / 1_000_000).to_string();
    headers::with(will.headers, sparkplug::TIME, time.as_bytes()).into()
}

/// The headers of a will that a server publishes without its session store.
pub fn headers_of_local_will(will: Content<'_>, wall: u64) -> Vec<u8> {
    let (block, envelope) = (stamped_headers(will, wall), Envelope::read(will.headers));
    match envelope.qos > 0 || envelope.is_retained {
        true => envelope::stored_by(&block, ELSEWHERE, will.subject),
        false => block.into_owned(),
    }
}

impl SessionStore {
    /// Stores the local will of a connection, unless a later one has its client id.
    pub(super) fn take_local_will(
        &mut self,
        (token, id): (u64, &[u8]),
        will: Content<'_>,
        io: &mut Io<'_>,
    ) {
        let holder = self.with_id(id).map(|key| self.sessions[key].token);
        if holder.is_none_or(|it| it == token) && self.mourned.insert(token, io.time.wall) {
            self.store_local_will(will, io);
        } else if holder.is_none() && self.recency.late.is_some() {
            // The session store has published it already, but perhaps before the device's last
            // retained message has come.
            let envelope = Envelope::read(will.headers);
            if envelope.is_retained {
                let headers = &*headers_of_local_will(will, io.time.wall);
                self.retain(Content { headers, ..will }, envelope.expiry, io);
            }
        }
    }

    /// A connection from a server that was cut off takes a session over. If that is clean and out
    /// of reach too, it may have ended there, with a farewell that is still on another channel.
    pub(super) fn expect_local_will(&mut self, key: Key, io: &mut Io<'_>) {
        let session = &mut self.sessions[key];
        let agent = session.address.map(|(id, _)| &self.agents[&id]);
        let is_local = session.terms.expiry_seconds == 0
            && agent.is_none_or(|agent| agent.may_be_cut_off(io.time.now));
        let (token, will) = (session.token, session.will.take_if(|_| is_local));
        if let Some(will) = will {
            self.mourned.insert(token, io.time.wall);
            let wills = &mut self.undecided_wills;
            wills.by_token.insert(token, (will, io.log.next_sequence()));
            (wills.deadlines).push_back((io.time.now.after(FAREWELL_WAIT), token));
        }
    }

    /// Settles the will of this token, if it is undecided. `is_published` is `None` if it is
    /// cancelled.
    pub(super) fn decide_will(&mut self, token: u64, is_published: Option<bool>, io: &mut Io<'_>) {
        let undecided = self.undecided_wills.by_token.remove(&token);
        let Some(((bytes, since), is_published)) = undecided.zip(is_published) else {
            return;
        };
        let will = Will::read(&mut &bytes[..])
            .expect("it was written here")
            .content;
        // A message that the next connection has retained meanwhile is newer.
        let retained = io.log.subject(&[RETAINED, will.subject].concat());
        let headers = &match retained.is_some_and(|(_, state)| state.last >= since) {
            true => headers::with(will.headers, "Nmqtt-Retain", b"0"),
            false => will.headers.to_vec(),
        };
        match is_published {
            true => self.store_local_will(Content { headers, ..will }, io),
            false => self.publish_will(Content { headers, ..will }, io),
        }
    }

    /// Publishes one slice of the undecided wills whose farewells have not come.
    #[inline]
    pub(super) fn publish_late_wills(&mut self, io: &mut Io<'_>) -> Rest {
        let slice = io.log.slice();
        while let Some(&(at, token)) = self.undecided_wills.deadlines.front()
            && at <= io.time.now
        {
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
            io.log.meter.count(price::STORED);
            self.undecided_wills.deadlines.pop_front();
            self.decide_will(token, Some(false), io);
        }
        Rest::Idle
    }

    fn store_local_will(&mut self, will: Content<'_>, io: &mut Io<'_>) {
        let is_outdated =
            Envelope::read(will.headers).is_retained && self.is_outdated(will.subject, io);
        let unretained = is_outdated.then(|| headers::with(will.headers, "Nmqtt-Retain", b"0"));
        let headers = unretained.as_deref().unwrap_or(will.headers);
        let will = Content { headers, ..will };
        let headers = &*headers_of_local_will(will, io.time.wall);
        if self.store(Content { headers, ..will }, io) != Reason::SUCCESS {
            return self.retain_refused_will(will, io);
        }
        // By its own id, this session store knows the copy when that comes back.
        let headers = &*envelope::stored_by(headers, self.id, will.subject);
        self.tell_peers(Content { headers, ..will }, io);
    }
}
