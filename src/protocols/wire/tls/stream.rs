//! An established TLS connection. Decrypts (*opens*) received bytes in place, and encrypts
//! (*seals*) one batch at a time. *Hot path.*
//!
//! Invariants
//! - An idle stream owns two keys and no buffer.
//! - Records that the stream generates itself (alerts, key updates) go into `outgoing`, and must be
//!   sent before anything that is sealed later.
//! - Once the stream has ended, it neither opens nor seals anything.
//! - The driver may stop after any record, because tiny records and key updates cost far more than
//!   their size suggests.

use super::failure::alert_text;
use super::record::{Content, HEADER_BYTES, Opener, RecordError, Sealer, whole_len};
use super::side::Keys;
use rustls::{AlertDescription, ExtractedSecrets, ProtocolVersion};
use trunkline_base::budget::price;

/// Maximum number of consecutive records without data. A peer that sends more is only wasting CPU
/// time.
const IGNORED_RECORDS_MAX: u8 = 32;
const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;
const UPDATE_REQUESTED: u8 = 1;
const WARNING: u8 = 1;
const FATAL: u8 = 2;

/// The two directions of one connection.
pub struct Stream {
    opener: Opener,
    sealer: Sealer,
    keys: Keys,
    is_1_3: bool,
    /// A partially received record.
    carry: Vec<u8>,
    useless: u8,
    has_ended: bool,
}

/// The content of a record.
#[derive(Debug)]
pub enum Opened<'a> {
    /// Application data, which may be modified in place.
    Data(&'a mut [u8]),
    /// The peer updated its keys.
    Keys,
    /// A record without application data, such as an ignored alert.
    Nothing,
}

impl Opened<'_> {
    /// The cost of opening this record, in budget steps.
    pub fn price(&self) -> usize {
        match self {
            Opened::Data(plain) => price::RECORD + plain.len() / price::RECORD_BYTES,
            Opened::Keys => price::RECORD + price::KEYS,
            Opened::Nothing => price::RECORD,
        }
    }
}

/// How a stream has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The peer closed the stream cleanly.
    Closed,
    Broken(String),
}

/// The key has reached its usage limit, and TLS 1.2 cannot update it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeysExhausted;

impl Stream {
    pub(super) fn new(secrets: ExtractedSecrets, keys: Keys) -> Option<Stream> {
        let version = keys.protocol_version();
        let (opened, opener_secrets) = secrets.rx;
        let (sealed, sealer_secrets) = secrets.tx;
        Some(Stream {
            opener: Opener::new(version, opened, &opener_secrets)?,
            sealer: Sealer::new(version, sealed, &sealer_secrets)?,
            is_1_3: version == ProtocolVersion::TLSv1_3,
            keys,
            carry: Vec::new(),
            useless: 0,
            has_ended: false,
        })
    }

    /// Decrypts the complete records in `bytes` for as long as `take` returns `true`, and buffers a
    /// trailing partial record. Returns the number of bytes consumed. The remainder must be passed
    /// again, before any later input.
    ///
    /// # Errors
    /// If the stream has ended.
    pub fn open(
        &mut self,
        bytes: &mut [u8],
        outgoing: &mut Vec<u8>,
        mut take: impl FnMut(Opened<'_>) -> bool,
    ) -> Result<usize, Ending> {
        let len = bytes.len();
        let mut left = bytes;
        let mut wants_more = true;
        if !self.carry.is_empty() {
            (left, wants_more) = self.complete_carried(left, outgoing, &mut take)?;
        }
        while wants_more && !self.has_ended {
            let Some(next) = self.next_len(left, outgoing)? else {
                self.keep(left);
                return Ok(len);
            };
            let (record, rest) = std::mem::take(&mut left).split_at_mut(next);
            left = rest;
            wants_more = self.open_one(record, outgoing, &mut take)?;
        }
        Ok(if self.has_ended {
            len
        } else {
            len - left.len()
        })
    }

    /// Encrypts `slices`, which have `len` bytes in total, and appends the records to `into`.
    ///
    /// # Errors
    /// If the connection must be closed. Nothing is appended in that case.
    pub fn seal<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        into: &mut Vec<u8>,
    ) -> Result<(), KeysExhausted> {
        if self.has_ended {
            return Ok(());
        }
        if self.sealer.is_worn(Sealer::records(len)) {
            self.update_sealer(into)?;
        }
        self.sealer.seal_all(slices, len, into);
        Ok(())
    }

    /// Closes the stream cleanly. Idempotent.
    pub fn close_notify(&mut self, outgoing: &mut Vec<u8>) {
        self.send_alert(WARNING, AlertDescription::CloseNotify, outgoing);
    }

    /// Closes the stream with an alert.
    pub(super) fn close(&mut self, alert: AlertDescription, outgoing: &mut Vec<u8>) {
        self.send_alert(FATAL, alert, outgoing);
    }

    #[cfg(test)]
    pub(super) fn exhaust_key(&mut self, left: u64) {
        self.sealer.exhaust_key(left);
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Completes the buffered partial record. Returns the remaining bytes, and whether `take` wants
    /// more.
    fn complete_carried<'b>(
        &mut self,
        bytes: &'b mut [u8],
        outgoing: &mut Vec<u8>,
        take: &mut impl FnMut(Opened<'_>) -> bool,
    ) -> Result<(&'b mut [u8], bool), Ending> {
        let mut bytes = bytes;
        let header_left = HEADER_BYTES.saturating_sub(self.carry.len());
        bytes = self.carry_some(bytes, header_left);
        let carried = std::mem::take(&mut self.carry);
        let len = self.next_announced(&carried, outgoing)?;
        self.carry = carried;
        let Some(len) = len else {
            return Ok((bytes, true));
        };
        self.carry.reserve_exact(len - self.carry.len());
        bytes = self.carry_some(bytes, len - self.carry.len());
        if self.carry.len() < len {
            return Ok((bytes, true));
        }
        let mut record = std::mem::take(&mut self.carry);
        let wants_more = self.open_one(&mut record, outgoing, take)?;
        Ok((bytes, wants_more))
    }

    fn carry_some<'b>(&mut self, bytes: &'b mut [u8], missing: usize) -> &'b mut [u8] {
        let (now, later) = bytes.split_at_mut(missing.min(bytes.len()));
        self.carry.extend_from_slice(now);
        later
    }

    fn keep(&mut self, rest: &[u8]) {
        if !rest.is_empty() {
            let len = whole_len(rest).unwrap_or(HEADER_BYTES);
            self.carry.reserve_exact(len);
            self.carry.extend_from_slice(rest);
        }
    }

    /// The length of the record at the start of `bytes`, if it is complete.
    fn next_len(&mut self, bytes: &[u8], outgoing: &mut Vec<u8>) -> Result<Option<usize>, Ending> {
        let len = self.next_announced(bytes, outgoing)?;
        Ok(len.filter(|len| bytes.len() >= *len))
    }

    fn next_announced(
        &mut self,
        bytes: &[u8],
        outgoing: &mut Vec<u8>,
    ) -> Result<Option<usize>, Ending> {
        let Some(len) = whole_len(bytes) else {
            return Ok(None);
        };
        match self.opener.check_len(len) {
            Ok(()) => Ok(Some(len)),
            Err(error) => Err(self.refuse(error, outgoing)),
        }
    }

    #[inline]
    fn open_one(
        &mut self,
        record: &mut [u8],
        outgoing: &mut Vec<u8>,
        take: &mut impl FnMut(Opened<'_>) -> bool,
    ) -> Result<bool, Ending> {
        match self.opener.open(record) {
            Ok((Content::Data, plain)) if !plain.is_empty() => {
                self.useless = 0;
                Ok(take(Opened::Data(plain)))
            }
            Ok((content, plain)) => Ok(take(self.heed(content, plain, outgoing)?)),
            Err(error) => Err(self.refuse(error, outgoing)),
        }
    }

    /// Handles a record without data.
    #[cold]
    fn heed(
        &mut self,
        content: Content,
        plain: &[u8],
        outgoing: &mut Vec<u8>,
    ) -> Result<Opened<'static>, Ending> {
        self.useless += 1;
        if self.useless > IGNORED_RECORDS_MAX {
            self.close(AlertDescription::UnexpectedMessage, outgoing);
            return Err(Ending::Broken("tls: too many ignored records".to_owned()));
        }
        match (content, plain) {
            (Content::Data, _) => Ok(Opened::Nothing),
            (Content::Alert, &[level, description]) => {
                self.handle_alert(level, AlertDescription::from(description))?;
                Ok(Opened::Nothing)
            }
            (Content::Handshake, &[KEY_UPDATE, 0, 0, 1, request @ (0 | UPDATE_REQUESTED)])
                if self.is_1_3 =>
            {
                self.update_opener(request == UPDATE_REQUESTED, outgoing)?;
                Ok(Opened::Keys)
            }
            // The server offers a session ticket. Routes never resume sessions.
            (Content::Handshake, &[NEW_SESSION_TICKET, ..])
                if self.is_1_3 && matches!(self.keys, Keys::Client(_)) =>
            {
                Ok(Opened::Nothing)
            }
            // Renegotiation, or a late certificate. The server has offered neither.
            _ => Err(self.refuse(RecordError::Unexpected, outgoing)),
        }
    }

    fn handle_alert(&mut self, level: u8, alert: AlertDescription) -> Result<(), Ending> {
        match alert {
            AlertDescription::CloseNotify => Err(Ending::Closed),
            AlertDescription::UserCanceled => Ok(()),
            _ if level == WARNING && !self.is_1_3 => Ok(()),
            other => {
                self.has_ended = true;
                let text = format!("remote error: tls: {}", alert_text(other));
                Err(Ending::Broken(text))
            }
        }
    }

    fn update_opener(&mut self, answer: bool, outgoing: &mut Vec<u8>) -> Result<(), Ending> {
        let renewed = self.keys.update_rx_secret().ok();
        let opener =
            renewed.and_then(|(seq, secrets)| Opener::new(ProtocolVersion::TLSv1_3, seq, &secrets));
        let Some(opener) = opener else {
            self.close(AlertDescription::InternalError, outgoing);
            return Err(Ending::Broken("tls: internal error".to_owned()));
        };
        self.opener = opener;
        // One pending response satisfies all requests (RFC 8446 §4.6.3).
        if answer && outgoing.is_empty() && self.update_sealer(outgoing).is_err() {
            return Err(Ending::Broken("tls: internal error".to_owned()));
        }
        Ok(())
    }

    /// Sends a key update, and switches to the new key.
    fn update_sealer(&mut self, into: &mut Vec<u8>) -> Result<(), KeysExhausted> {
        if !self.is_1_3 {
            return Err(KeysExhausted);
        }
        let (seq, secrets) = self.keys.update_tx_secret().map_err(|_| KeysExhausted)?;
        let sealer = Sealer::new(ProtocolVersion::TLSv1_3, seq, &secrets).ok_or(KeysExhausted)?;
        // The message type, a three-byte length of 1, and 0 for "no update requested".
        self.sealer
            .seal(Content::Handshake, &[KEY_UPDATE, 0, 0, 1, 0], into);
        self.sealer = sealer;
        Ok(())
    }

    #[cold]
    fn refuse(&mut self, error: RecordError, outgoing: &mut Vec<u8>) -> Ending {
        let (alert, text) = match error {
            RecordError::BadMac => (
                AlertDescription::BadRecordMac,
                "local error: tls: bad record MAC".to_owned(),
            ),
            RecordError::TooLong(len) => (
                AlertDescription::RecordOverflow,
                format!("tls: oversized record received with length {len}"),
            ),
            RecordError::Unexpected => (
                AlertDescription::UnexpectedMessage,
                "local error: tls: unexpected message".to_owned(),
            ),
        };
        self.close(alert, outgoing);
        Ending::Broken(text)
    }

    fn send_alert(&mut self, level: u8, alert: AlertDescription, outgoing: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.has_ended, true) {
            let plain = [level, u8::from(alert)];
            self.sealer.seal(Content::Alert, &plain, outgoing);
        }
    }
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stream")
            .field("is_1_3", &self.is_1_3)
            .field("has_ended", &self.has_ended)
            .finish_non_exhaustive()
    }
}
