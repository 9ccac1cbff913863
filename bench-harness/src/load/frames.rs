//! Pre-rendered publish operations. *Hot path.*
//!
//! If all payloads have the same length, and there are no headers or reply subjects, each subject's
//! publish is rendered once. Sending copies it and writes the stamp (the publisher, sequence and
//! times that the payload carries) into the copy. Otherwise only the subject names are cached,
//! provided that they fit in a CPU cache.

use super::envelope::Envelope;
use super::subject_digest::SubjectHash;
use crate::rng::Rng;
use crate::scenario::subjects::SubjectNames;
use crate::scenario::{Exchange, Scenario};
use crate::stamp::BodyHash;
use crate::wire::Wire;
use std::ops::Range;

/// The publish operations of a run, shared by all publishers of a thread.
#[derive(Debug)]
pub(super) struct Frames {
    pub(super) names: SubjectNames,
    /// The payload without a stamp.
    filler: Vec<u8>,
    filler_hash: BodyHash,
    cache: FrameCache,
    /// The hash of each subject. Empty without a cache.
    subject_hashes: Vec<SubjectHash>,
}

#[derive(Debug)]
enum FrameCache {
    /// The concatenated operations, with each one's byte range and its payload's offset in that
    /// range.
    Publishes(Vec<u8>, Vec<(Range<usize>, usize)>),
    /// The concatenated subject names, with each one's byte range.
    Names(Vec<u8>, Vec<Range<usize>>),
    None,
}

/// The layout of the publish operation of a run with one subject and one size.
#[derive(Debug)]
pub(super) struct OnlyFrame {
    pub(super) length: usize,
    pub(super) payload: Range<usize>,
    pub(super) body: BodyHash,
    pub(super) subject: SubjectHash,
}

impl Frames {
    pub(super) fn new<W: Wire>(scenario: &Scenario, names: SubjectNames, wire: &W) -> Frames {
        let max_size = scenario.size.max_bytes() as usize;
        let filler = filler(max_size);
        let mut frames = Frames {
            names,
            filler_hash: BodyHash::of(&filler),
            filler,
            cache: FrameCache::None,
            subject_hashes: Vec::new(),
        };
        let count = scenario.subjects.count;
        let fits =
            |entry_size: usize, limit: usize| (count as usize).saturating_mul(entry_size) <= limit;
        // The reply subject differs for each message, so only the names can be cached.
        let expects_reply = scenario.exchange != Exchange::Publish || scenario.jetstream.is_some();
        let has_no_envelope = scenario.header_share == 0.0 && scenario.reply_share == 0.0;
        let is_publish_constant =
            scenario.size.fixed().is_some() && !expects_reply && has_no_envelope;
        if is_publish_constant && fits(max_size + FRAMING_ESTIMATE, CACHE_BYTES_MAX) {
            frames.cache_publishes(count, wire);
        } else if fits(FRAMING_ESTIMATE, CACHE_BYTES_MAX) {
            frames.cache_names(count);
        }

        if !matches!(frames.cache, FrameCache::None) {
            frames.subject_hashes = (0..count)
                .map(|subject| hash_subject::<W>(frames.name(subject)))
                .collect();
        }
        frames
    }

    fn name(&self, subject: u32) -> Vec<u8> {
        let mut name = Vec::with_capacity(FRAMING_ESTIMATE);
        self.names.write(subject, &mut name);
        name
    }

    fn cache_publishes<W: Wire>(&mut self, count: u32, wire: &W) {
        let mut bytes = Vec::new();
        let mut ranges = Vec::new();
        let mut name = Vec::new();
        for subject in 0..count {
            name.clear();
            self.names.write(subject, &mut name);
            let start = bytes.len();
            let payload_offset = wire.publish(&mut bytes, &name, None, &self.filler);
            ranges.push((start..bytes.len(), payload_offset - start));
        }
        self.cache = FrameCache::Publishes(bytes, ranges);
    }

    fn cache_names(&mut self, count: u32) {
        let mut bytes = Vec::new();
        let mut ranges = Vec::new();
        for subject in 0..count {
            let start = bytes.len();
            self.names.write(subject, &mut bytes);
            ranges.push(start..bytes.len());
        }
        self.cache = FrameCache::Names(bytes, ranges);
    }

    pub(super) fn only_frame(&self) -> Option<OnlyFrame> {
        let FrameCache::Publishes(bytes, ranges) = &self.cache else {
            return None;
        };
        let [(_, payload_start)] = ranges[..] else {
            return None;
        };
        Some(OnlyFrame {
            length: bytes.len(),
            payload: payload_start..payload_start + self.filler.len(),
            body: self.filler_hash,
            subject: self.subject_hashes[0],
        })
    }

    /// Appends the [only frame](Self::only_frame) `count` times, by doubling the copied bytes.
    pub(super) fn append_copies(&self, out: &mut Vec<u8>, count: usize) {
        let FrameCache::Publishes(frame, _) = &self.cache else {
            unreachable!("the only frame is cached");
        };
        if count == 0 {
            return;
        }

        let start = out.len();
        let end = start + count * frame.len();
        out.extend_from_slice(frame);
        while out.len() < end {
            let length = (out.len() - start).min(end - out.len());
            out.extend_from_within(start..start + length);
        }
    }

    /// Appends a publish operation. Returns the offset of its payload in `out`, and the hash of its
    /// subject.
    #[inline]
    pub(super) fn append<W: Wire>(
        &self,
        wire: &W,
        out: &mut Vec<u8>,
        subject: u32,
        envelope: Envelope<'_>,
        length: u32,
    ) -> (usize, SubjectHash) {
        let index = subject as usize;
        let publish = |out: &mut Vec<u8>, name: &[u8]| {
            let payload = &self.filler[..length as usize];
            match envelope.header {
                [] => wire.publish(out, name, envelope.reply, payload),
                header => W::publish_with_header(out, name, envelope.reply, header, payload),
            }
        };
        let payload_offset = match &self.cache {
            FrameCache::Publishes(bytes, ranges) => {
                let (range, payload) = &ranges[index];
                let start = out.len();
                out.extend_from_slice(&bytes[range.clone()]);
                start + payload
            }
            FrameCache::Names(bytes, ranges) => publish(out, &bytes[ranges[index].clone()]),
            FrameCache::None => {
                let name = self.name(subject);
                return (publish(out, &name), hash_subject::<W>(name));
            }
        };
        (payload_offset, self.subject_hashes[index])
    }
}

fn hash_subject<W: Wire>(name: Vec<u8>) -> SubjectHash {
    SubjectHash::of(&W::native_subject(name))
}

/// Random letters, so that compression in transit would save little.
fn filler(length: usize) -> Vec<u8> {
    let mut rng = Rng::new(1);
    let letter = |_| b'a' + u8::try_from(rng.below(26)).unwrap_or(0);
    (0..length).map(letter).collect()
}

/// Estimated length of a subject plus the protocol framing around it.
const FRAMING_ESTIMATE: usize = 48;
/// Maximum size of the pre-rendered data. It fits in a core's L2 cache, or at least in L3.
const CACHE_BYTES_MAX: usize = 8 << 20;
