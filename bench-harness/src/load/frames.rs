//! Pre-rendered publish operations. *Hot path.*
//!
//! If all payloads have the same length, and there are no headers or reply subjects, each subject's
//! publish is rendered once. Sending copies it and writes the stamp (the publisher, sequence and
//! times that the payload carries) into the copy. Otherwise only the subject names are cached,
//! provided that they fit in a CPU cache.

use super::envelope::Envelope;
use crate::rng::Rng;
use crate::scenario::subjects::Names;
use crate::scenario::{Exchange, Scenario};
use crate::wire::Wire;
use std::ops::Range;

/// The publish operations of a run, shared by all publishers of a thread.
#[derive(Debug)]
pub(super) struct Frames {
    names: Names,
    /// The payload without a stamp.
    filler: Vec<u8>,
    kept: FrameCache,
}

#[derive(Debug)]
enum FrameCache {
    /// The concatenated operations, with each one's byte range and its payload's offset in that
    /// range.
    Publishes(Vec<u8>, Vec<(Range<usize>, usize)>),
    /// The concatenated subject names, with each one's byte range.
    Names(Vec<u8>, Vec<Range<usize>>),
    Nothing,
}

impl Frames {
    pub(super) fn new<W: Wire>(scenario: &Scenario, names: Names, wire: &W) -> Frames {
        let longest = scenario.size.greatest() as usize;
        let mut frames = Frames {
            names,
            filler: filler(longest),
            kept: FrameCache::Nothing,
        };
        let count = scenario.subjects.count;
        let is_small = |each: usize, limit: usize| (count as usize).saturating_mul(each) <= limit;
        // The reply subject differs for each message, so only the names can be cached.
        let is_answered = scenario.exchange != Exchange::Publish || scenario.jetstream.is_some();
        let is_bare = scenario.header_share == 0.0 && scenario.reply_share == 0.0;
        let is_fixed = scenario.size.fixed().is_some() && !is_answered && is_bare;
        if is_fixed && is_small(longest + NAME_LENGTH, KEPT_BYTES_MAX) {
            frames.keep_publishes(count, wire);
        } else if is_small(NAME_LENGTH, KEPT_BYTES_MAX) {
            frames.keep_names(count);
        }
        frames
    }

    fn keep_publishes<W: Wire>(&mut self, count: u32, wire: &W) {
        let mut bytes = Vec::new();
        let mut places = Vec::new();
        let mut name = Vec::new();
        for subject in 0..count {
            name.clear();
            self.names.write(subject, &mut name);
            let begin = bytes.len();
            let payload = wire.publish(&mut bytes, &name, None, &self.filler);
            places.push((begin..bytes.len(), payload - begin));
        }
        self.kept = FrameCache::Publishes(bytes, places);
    }

    fn keep_names(&mut self, count: u32) {
        let mut bytes = Vec::new();
        let mut places = Vec::new();
        for subject in 0..count {
            let begin = bytes.len();
            self.names.write(subject, &mut bytes);
            places.push(begin..bytes.len());
        }
        self.kept = FrameCache::Names(bytes, places);
    }

    /// Appends a publish operation. Returns the offset of its payload in `out`.
    #[inline]
    pub(super) fn append<W: Wire>(
        &self,
        wire: &W,
        out: &mut Vec<u8>,
        subject: u32,
        envelope: Envelope<'_>,
        length: u32,
    ) -> usize {
        let index = subject as usize;
        let publish = |out: &mut Vec<u8>, name: &[u8]| {
            let payload = &self.filler[..length as usize];
            match envelope.header {
                [] => wire.publish(out, name, envelope.reply, payload),
                header => W::publish_with_header(out, name, envelope.reply, header, payload),
            }
        };
        match &self.kept {
            FrameCache::Publishes(bytes, places) => {
                let (place, payload) = &places[index];
                let begin = out.len();
                out.extend_from_slice(&bytes[place.clone()]);
                begin + payload
            }
            FrameCache::Names(bytes, places) => publish(out, &bytes[places[index].clone()]),
            FrameCache::Nothing => {
                let mut name = Vec::with_capacity(NAME_LENGTH);
                self.names.write(subject, &mut name);
                publish(out, &name)
            }
        }
    }
}

/// Random letters, so that compression in transit would save little.
fn filler(length: usize) -> Vec<u8> {
    let mut rng = Rng::new(1);
    let letter = |_| b'a' + u8::try_from(rng.below(26)).unwrap_or(0);
    (0..length).map(letter).collect()
}

/// Estimated length of a subject plus the protocol framing around it.
const NAME_LENGTH: usize = 48;
/// Maximum size of the pre-rendered data. It fits in a core's L2 cache, or at least in L3.
const KEPT_BYTES_MAX: usize = 8 << 20;
