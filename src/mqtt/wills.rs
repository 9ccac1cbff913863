//! The headers of wills, and the wills that a server has published while it was cut off. *Per
//! connection.*
//!
//! Such a *local* will counts as a message of another JetStream. So clean sessions take it from the
//! router only, and persistent ones only from their queues, when the session store is back.

use super::records::{Content, Record, Will};
use super::{Io, Key, SessionStore};
use std::borrow::Cow;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope::{self, Envelope};
use trunkline_protocols::protocol::mqtt::{Reason, sparkplug};

/// No session store has this id, or its site.
const ELSEWHERE: u64 = u64::MAX - 1;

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
        }
    }

    /// A connection from a server that was cut off takes a session over. If that is clean and out
    /// of reach too, it has given way there, and its farewell is still on another channel.
    pub(super) fn expect_local_will(&mut self, key: Key, io: &mut Io<'_>) {
        let session = &mut self.sessions[key];
        let agent = session.address.map(|(id, _)| &self.agents[&id]);
        let is_local = session.terms.expiry_seconds == 0
            && agent.is_none_or(|agent| agent.may_be_cut_off(io.time.now));
        let (token, will) = (session.token, session.will.take_if(|_| is_local));
        if let Some(will) = will.as_deref().and_then(|mut bytes| Will::read(&mut bytes)) {
            self.mourned.insert(token, io.time.wall);
            self.store_local_will(will.content, io);
        }
    }

    fn store_local_will(&mut self, will: Content<'_>, io: &mut Io<'_>) {
        let headers = &*headers_of_local_will(will, io.time.wall);
        if self.store(Content { headers, ..will }, io) != Reason::SUCCESS {
            return self.retain_refused_will(will, io);
        }
        // By its own id, this session store knows the copy when that comes back.
        let headers = &*envelope::stored_by(headers, self.id, will.subject);
        self.tell_peers(Content { headers, ..will }, io);
    }
}
