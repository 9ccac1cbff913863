//! The wire format of a replica link, which carries Raft messages (frames) between shards of two
//! servers. *Hot path.*
//!
//! A record consists of its kind (1 byte), the length of its body (3 bytes), and the body. Integers
//! are little-endian. Records of unknown kinds are skipped.
//!
//! | kind | body |
//! |---|---|
//! | `FRAME` | cluster (8), stream (8), a whole frame |
//! | `BEGIN` + queue | cluster (8), stream (8), the length of a large frame (8) |
//! | `PART` + queue | the next bytes of that frame |
//! | `ACK` | total bytes received since the link was opened (8) |
//! | `PROBE`, `ECHO` | 1 if the round trip is timed, else 0 |
//! | `MOVED` | stream (8), the shard that hosts it (1) |
//!
//! Invariant: the reader copies each byte of an entry once.

use super::{Address, ENTRIES_BYTES_MAX, Incoming, Malformed, PART_BYTES, Sink};
use crate::Frame;
use bytes::{Buf, Bytes};
use std::collections::VecDeque;
use trunkline_base::limits::SHARED_TAIL_BYTES;

const FRAME: u8 = 1;
const ACK: u8 = 2;
const PROBE: u8 = 3;
const ECHO: u8 = 4;
const MOVED: u8 = 5;
/// `BEGIN` and `PART` each occupy two kinds, one for each of the sender's two queues.
const BEGIN: u8 = 6;
const PART: u8 = 8;

const HEADER_BYTES: usize = 4;
const BODY_BYTES_MAX: usize = 4 * PART_BYTES;

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly all are frames")]
pub(super) enum Record {
    Incoming(Incoming),
    Ack(u64),
    /// The flag of this and of `Echo` says whether the round trip is timed.
    Probe(bool),
    Echo(bool),
}

/// Writes records, and counts their bytes.
pub(super) struct Writer<'a, S> {
    sink: &'a mut S,
    sent: &'a mut u64,
}

#[derive(Debug, Default)]
pub(super) struct Reader {
    /// The header of the current record, and how many of its bytes have arrived.
    header: [u8; HEADER_BYTES],
    header_len: usize,
    /// Bytes of the current record's body that have not arrived yet.
    remaining: usize,
    /// Buffers the incomplete body of any record other than `PART`.
    body: Vec<u8>,
    /// The large frame being reassembled, for each queue.
    large: [PartialFrame; 2],
}

#[derive(Debug, Default)]
struct PartialFrame {
    to: Address,
    bytes: Vec<u8>,
    remaining: usize,
}

impl<'a, S: Sink> Writer<'a, S> {
    pub(super) fn new(sink: &'a mut S, sent: &'a mut u64) -> Self {
        Writer { sink, sent }
    }

    pub(super) fn frame(&mut self, to: Address, frame: &Frame) {
        self.write_record(FRAME, |out| {
            put_u64s(out, [to.cluster, to.stream]);
            // A local raft-rs message encodes to nothing. The peer skips a record that contains no
            // frame.
            let _ = frame.write_with(out, |out, payload| out.extend_from_slice(payload));
        });
    }

    pub(super) fn begin(&mut self, queue: u8, to: Address, len: usize) {
        self.write_record(BEGIN + queue, |out| {
            put_u64s(out, [to.cluster, to.stream, len as u64])
        });
    }

    /// Writes a `PART` record with the next `len` bytes of `chunks`.
    pub(super) fn part(&mut self, queue: u8, mut len: usize, chunks: &mut VecDeque<Bytes>) {
        *self.sent += (HEADER_BYTES + len) as u64;
        self.sink.write(|out| out.extend(header(PART + queue, len)));

        while len > 0 {
            let chunk = chunks
                .front_mut()
                .expect("the chunks hold at least `len` bytes");
            let count = len.min(chunk.len());
            if count < SHARED_TAIL_BYTES {
                self.sink
                    .write(|out| out.extend_from_slice(&chunk[..count]));
                chunk.advance(count);
            } else {
                self.sink.write_shared(chunk.split_to(count));
            }

            len -= count;
            if chunk.is_empty() {
                chunks.pop_front();
            }
        }
    }

    pub(super) fn ack(&mut self, total: u64) {
        self.write_record(ACK, |out| put_u64s(out, [total]));
    }

    pub(super) fn probe(&mut self, is_timed: bool) {
        self.write_record(PROBE, |out| out.push(is_timed.into()));
    }

    pub(super) fn echo(&mut self, is_timed: bool) {
        self.write_record(ECHO, |out| out.push(is_timed.into()));
    }

    pub(super) fn moved(&mut self, stream: u64, shard: u8) {
        self.write_record(MOVED, |out| {
            put_u64s(out, [stream]);
            out.push(shard);
        });
    }

    #[inline]
    fn write_record(&mut self, kind: u8, body: impl FnOnce(&mut Vec<u8>)) {
        let sent = &mut *self.sent;
        self.sink.write(|out| {
            let start = out.len();
            out.extend([0; HEADER_BYTES]);
            body(out);
            let len = out.len() - start - HEADER_BYTES;
            out[start..][..HEADER_BYTES].copy_from_slice(&header(kind, len));
            *sent += (HEADER_BYTES + len) as u64;
        });
    }
}

impl Reader {
    /// Consumes `bytes` until a record is complete or the input is exhausted.
    pub(super) fn next(&mut self, bytes: &mut &[u8]) -> Result<Option<Record>, Malformed> {
        while !bytes.is_empty() {
            // Complete the header.
            if self.header_len < HEADER_BYTES {
                let slice = take_up_to(bytes, HEADER_BYTES - self.header_len);
                self.header[self.header_len..][..slice.len()].copy_from_slice(slice);
                self.header_len += slice.len();
                if self.header_len < HEADER_BYTES {
                    break;
                }

                let [_, low, middle, high] = self.header.map(usize::from);
                self.remaining = low | middle << 8 | high << 16;
                if self.remaining > BODY_BYTES_MAX {
                    return Err(Malformed);
                }
            }

            // Take as much of the body as has arrived.
            let kind = self.header[0];
            let slice = take_up_to(bytes, self.remaining);
            self.remaining -= slice.len();
            if self.remaining == 0 {
                self.header_len = 0;
            }

            // A part goes straight to its large frame, whose queue is the lowest bit of the kind.
            // Any other body is parsed in place if it has arrived in one piece.
            let record = if kind & !1 == PART {
                self.large[usize::from(kind & 1)].add(slice)?
            } else if self.remaining == 0 && self.body.is_empty() {
                self.parse_body(kind, slice, Frame::read)?
            } else {
                self.body.reserve_exact(slice.len() + self.remaining);
                self.body.extend_from_slice(slice);
                if self.remaining > 0 {
                    break;
                }
                let body = Bytes::from(std::mem::take(&mut self.body));
                self.parse_body(kind, &body, |data| {
                    Frame::read_shared(&body.slice_ref(data))
                })?
            };
            if record.is_some() {
                return Ok(record);
            }
        }
        Ok(None)
    }

    fn parse_body(
        &mut self,
        kind: u8,
        mut body: &[u8],
        decode_frame: impl FnOnce(&[u8]) -> Option<Frame>,
    ) -> Result<Option<Record>, Malformed> {
        // The lowest bit of the kind selects the queue.
        if kind & !1 == BEGIN {
            self.large[usize::from(kind & 1)].begin(body)?;
            return Ok(None);
        }

        Ok(match kind {
            FRAME => {
                let to = read_address(&mut body)?;
                decode_frame(body).map(|frame| Record::Incoming(Incoming::Frame(to, frame)))
            }
            ACK => Some(Record::Ack(read_u64(&mut body)?)),
            PROBE => Some(Record::Probe(body == [1])),
            ECHO => Some(Record::Echo(body == [1])),
            MOVED => {
                let stream = read_u64(&mut body)?;
                let shard = *body.first().ok_or(Malformed)?;
                Some(Record::Incoming(Incoming::Moved(stream, shard)))
            }
            _ => None,
        })
    }
}

impl PartialFrame {
    /// Starts a frame, given the body of a `BEGIN` record. The previous frame must be complete.
    fn begin(&mut self, mut body: &[u8]) -> Result<(), Malformed> {
        let to = read_address(&mut body)?;
        let len = usize::try_from(read_u64(&mut body)?).map_err(|_| Malformed)?;
        if self.remaining > 0 || !(1..=ENTRIES_BYTES_MAX).contains(&len) {
            return Err(Malformed);
        }

        self.to = to;
        self.bytes = Vec::with_capacity(len);
        self.remaining = len;
        Ok(())
    }

    fn add(&mut self, slice: &[u8]) -> Result<Option<Record>, Malformed> {
        self.remaining = self.remaining.checked_sub(slice.len()).ok_or(Malformed)?;
        self.bytes.extend_from_slice(slice);
        if self.remaining > 0 {
            return Ok(None);
        }

        let frame = Frame::read_shared(&std::mem::take(&mut self.bytes).into());
        Ok(frame.map(|frame| Record::Incoming(Incoming::Frame(self.to, frame))))
    }
}

fn header(kind: u8, len: usize) -> [u8; HEADER_BYTES] {
    assert!(len <= BODY_BYTES_MAX, "a large frame leaves in parts");
    let [low, middle, high, ..] = len.to_le_bytes();
    [kind, low, middle, high]
}

fn put_u64s<const COUNT: usize>(out: &mut Vec<u8>, numbers: [u64; COUNT]) {
    out.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
}

fn take_up_to<'a>(bytes: &mut &'a [u8], count: usize) -> &'a [u8] {
    let (slice, rest) = bytes.split_at(count.min(bytes.len()));
    *bytes = rest;
    slice
}

fn read_u64(body: &mut &[u8]) -> Result<u64, Malformed> {
    body.try_get_u64_le().map_err(|_| Malformed)
}

fn read_address(body: &mut &[u8]) -> Result<Address, Malformed> {
    Ok(Address {
        cluster: read_u64(body)?,
        stream: read_u64(body)?,
    })
}
