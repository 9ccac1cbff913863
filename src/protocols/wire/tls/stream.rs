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
use super::record::{ContentType, HEADER_BYTES, Opener, RecordError, Sealer, record_len};
use super::side::Keys;
use rustls::{AlertDescription, ExtractedSecrets, ProtocolVersion};
use trunkline_base::budget::cost;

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
    is_tls13: bool,
    /// A partially received record.
    partial_record: Vec<u8>,
    ignored_records: u8,
    has_ended: bool,
}

/// The content of a record.
#[derive(Debug)]
pub enum Opened<'a> {
    /// Application data, which may be modified in place.
    Data(&'a mut [u8]),
    /// The peer updated its keys.
    KeyUpdate,
    /// A record without application data, such as an ignored alert.
    Nothing,
}

impl Opened<'_> {
    /// The cost of opening this record, in budget steps.
    pub fn cost(&self) -> usize {
        match self {
            Opened::Data(plain) => cost::TLS_RECORD + plain.len() / cost::TLS_RECORD_BYTES,
            Opened::KeyUpdate => cost::TLS_RECORD + cost::TLS_KEYS,
            Opened::Nothing => cost::TLS_RECORD,
        }
    }
}

/// How a stream has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The peer closed the stream cleanly.
    Closed,
    Error(String),
}

/// The key has reached its usage limit, and TLS 1.2 cannot update it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeysExhausted;

impl Stream {
    pub(super) fn new(secrets: ExtractedSecrets, keys: Keys) -> Option<Stream> {
        let version = keys.protocol_version();
        let (rx_seq, opener_secrets) = secrets.rx;
        let (tx_seq, sealer_secrets) = secrets.tx;
        Some(Stream {
            opener: Opener::new(version, rx_seq, &opener_secrets)?,
            sealer: Sealer::new(version, tx_seq, &sealer_secrets)?,
            is_tls13: version == ProtocolVersion::TLSv1_3,
            keys,
            partial_record: Vec::new(),
            ignored_records: 0,
            has_ended: false,
        })
    }

    /// Decrypts the complete records in `bytes` for as long as `on_record` returns `true`, and
    /// buffers a trailing partial record. Returns the number of bytes consumed. The remainder must
    /// be passed again, before any later input.
    ///
    /// # Errors
    /// If the stream has ended.
    pub fn open(
        &mut self,
        bytes: &mut [u8],
        outgoing: &mut Vec<u8>,
        mut on_record: impl FnMut(Opened<'_>) -> bool,
    ) -> Result<usize, CloseReason> {
        let len = bytes.len();
        let mut remaining = bytes;
        let mut wants_more = true;
        if !self.partial_record.is_empty() {
            (remaining, wants_more) = self.complete_partial(remaining, outgoing, &mut on_record)?;
        }

        while wants_more && !self.has_ended {
            let Some(record_len_bytes) = self.complete_record_len(remaining, outgoing)? else {
                self.buffer_partial(remaining);
                return Ok(len);
            };
            let (record, rest) = std::mem::take(&mut remaining).split_at_mut(record_len_bytes);
            remaining = rest;
            wants_more = self.open_one(record, outgoing, &mut on_record)?;
        }

        Ok(if self.has_ended {
            len
        } else {
            len - remaining.len()
        })
    }

    /// Encrypts `slices`, which have `len` bytes in total, and appends the records to `out`.
    ///
    /// # Errors
    /// If the connection must be closed. Nothing is appended in that case.
    pub fn seal<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), KeysExhausted> {
        if self.has_ended {
            return Ok(());
        }
        if self.sealer.is_exhausted(Sealer::record_count(len)) {
            self.update_sealer(out)?;
        }
        self.sealer.seal_all(slices, len, out);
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
    pub(super) fn exhaust_key(&mut self, remaining: u64) {
        self.sealer.exhaust_key(remaining);
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Completes the buffered partial record. Returns the remaining bytes, and whether `on_record`
    /// wants more.
    fn complete_partial<'b>(
        &mut self,
        bytes: &'b mut [u8],
        outgoing: &mut Vec<u8>,
        on_record: &mut impl FnMut(Opened<'_>) -> bool,
    ) -> Result<(&'b mut [u8], bool), CloseReason> {
        let mut bytes = bytes;
        let header_left = HEADER_BYTES.saturating_sub(self.partial_record.len());
        bytes = self.buffer_up_to(bytes, header_left);
        let buffered = std::mem::take(&mut self.partial_record);
        let len = self.declared_len(&buffered, outgoing)?;
        self.partial_record = buffered;
        let Some(len) = len else {
            return Ok((bytes, true));
        };

        self.partial_record
            .reserve_exact(len - self.partial_record.len());
        bytes = self.buffer_up_to(bytes, len - self.partial_record.len());
        if self.partial_record.len() < len {
            return Ok((bytes, true));
        }

        let mut record = std::mem::take(&mut self.partial_record);
        let wants_more = self.open_one(&mut record, outgoing, on_record)?;
        Ok((bytes, wants_more))
    }

    fn buffer_up_to<'b>(&mut self, bytes: &'b mut [u8], missing: usize) -> &'b mut [u8] {
        let (head, rest) = bytes.split_at_mut(missing.min(bytes.len()));
        self.partial_record.extend_from_slice(head);
        rest
    }

    fn buffer_partial(&mut self, rest: &[u8]) {
        if !rest.is_empty() {
            let len = record_len(rest).unwrap_or(HEADER_BYTES);
            self.partial_record.reserve_exact(len);
            self.partial_record.extend_from_slice(rest);
        }
    }

    /// The length of the record at the start of `bytes`, if it is complete.
    fn complete_record_len(
        &mut self,
        bytes: &[u8],
        outgoing: &mut Vec<u8>,
    ) -> Result<Option<usize>, CloseReason> {
        let len = self.declared_len(bytes, outgoing)?;
        Ok(len.filter(|len| bytes.len() >= *len))
    }

    fn declared_len(
        &mut self,
        bytes: &[u8],
        outgoing: &mut Vec<u8>,
    ) -> Result<Option<usize>, CloseReason> {
        let Some(len) = record_len(bytes) else {
            return Ok(None);
        };
        match self.opener.check_len(len) {
            Ok(()) => Ok(Some(len)),
            Err(error) => Err(self.reject(error, outgoing)),
        }
    }

    #[inline]
    fn open_one(
        &mut self,
        record: &mut [u8],
        outgoing: &mut Vec<u8>,
        on_record: &mut impl FnMut(Opened<'_>) -> bool,
    ) -> Result<bool, CloseReason> {
        match self.opener.open(record) {
            Ok((ContentType::Data, plain)) if !plain.is_empty() => {
                self.ignored_records = 0;
                Ok(on_record(Opened::Data(plain)))
            }
            Ok((content, plain)) => Ok(on_record(
                self.handle_control_record(content, plain, outgoing)?,
            )),
            Err(error) => Err(self.reject(error, outgoing)),
        }
    }

    /// Handles a record without data.
    #[cold]
    fn handle_control_record(
        &mut self,
        content: ContentType,
        plain: &[u8],
        outgoing: &mut Vec<u8>,
    ) -> Result<Opened<'static>, CloseReason> {
        self.ignored_records += 1;
        if self.ignored_records > IGNORED_RECORDS_MAX {
            self.close(AlertDescription::UnexpectedMessage, outgoing);
            return Err(CloseReason::Error(
                "tls: too many ignored records".to_owned(),
            ));
        }

        match (content, plain) {
            (ContentType::Data, _) => Ok(Opened::Nothing),
            (ContentType::Alert, &[level, description]) => {
                self.handle_alert(level, AlertDescription::from(description))?;
                Ok(Opened::Nothing)
            }
            (ContentType::Handshake, &[KEY_UPDATE, 0, 0, 1, request @ (0 | UPDATE_REQUESTED)])
                if self.is_tls13 =>
            {
                self.update_opener(request == UPDATE_REQUESTED, outgoing)?;
                Ok(Opened::KeyUpdate)
            }
            // The server offers a session ticket. Routes never resume sessions.
            (ContentType::Handshake, &[NEW_SESSION_TICKET, ..])
                if self.is_tls13 && matches!(self.keys, Keys::Client(_)) =>
            {
                Ok(Opened::Nothing)
            }
            // Renegotiation, or a late certificate. The server has offered neither.
            _ => Err(self.reject(RecordError::Unexpected, outgoing)),
        }
    }

    fn handle_alert(&mut self, level: u8, alert: AlertDescription) -> Result<(), CloseReason> {
        match alert {
            AlertDescription::CloseNotify => Err(CloseReason::Closed),
            AlertDescription::UserCanceled => Ok(()),
            _ if level == WARNING && !self.is_tls13 => Ok(()),
            other => {
                self.has_ended = true;
                let text = format!("remote error: tls: {}", alert_text(other));
                Err(CloseReason::Error(text))
            }
        }
    }

    fn update_opener(
        &mut self,
        must_respond: bool,
        outgoing: &mut Vec<u8>,
    ) -> Result<(), CloseReason> {
        let updated = self.keys.update_rx_secret().ok();
        let opener =
            updated.and_then(|(seq, secrets)| Opener::new(ProtocolVersion::TLSv1_3, seq, &secrets));
        let Some(opener) = opener else {
            self.close(AlertDescription::InternalError, outgoing);
            return Err(CloseReason::Error("tls: internal error".to_owned()));
        };
        self.opener = opener;

        // One pending response satisfies all requests (RFC 8446 §4.6.3).
        if must_respond && outgoing.is_empty() && self.update_sealer(outgoing).is_err() {
            return Err(CloseReason::Error("tls: internal error".to_owned()));
        }
        Ok(())
    }

    /// Sends a key update, and switches to the new key.
    fn update_sealer(&mut self, out: &mut Vec<u8>) -> Result<(), KeysExhausted> {
        if !self.is_tls13 {
            return Err(KeysExhausted);
        }
        let (seq, secrets) = self.keys.update_tx_secret().map_err(|_| KeysExhausted)?;
        let sealer = Sealer::new(ProtocolVersion::TLSv1_3, seq, &secrets).ok_or(KeysExhausted)?;
        // The message type, a three-byte length of 1, and 0 for "no update requested".
        self.sealer
            .seal(ContentType::Handshake, &[KEY_UPDATE, 0, 0, 1, 0], out);
        self.sealer = sealer;
        Ok(())
    }

    #[cold]
    fn reject(&mut self, error: RecordError, outgoing: &mut Vec<u8>) -> CloseReason {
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
        CloseReason::Error(text)
    }

    fn send_alert(&mut self, level: u8, alert: AlertDescription, outgoing: &mut Vec<u8>) {
        if !std::mem::replace(&mut self.has_ended, true) {
            let plain = [level, u8::from(alert)];
            self.sealer.seal(ContentType::Alert, &plain, outgoing);
        }
    }
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stream")
            .field("is_tls13", &self.is_tls13)
            .field("has_ended", &self.has_ended)
            .finish_non_exhaustive()
    }
}
