//! Encrypts and decrypts the TLS records of an established connection. *Hot path.*
//!
//! rustls performs the handshake, and aws-lc provides the cipher. This file adds the few bytes of
//! framing around the ciphertext (RFC 8446 §5.2, RFC 5246 §6.2.3 with RFC 5288 and RFC 7905).
//! rustls would allocate a buffer for every record and copy it once or twice more, which accounts
//! for three quarters of the total cost of a 64 KiB batch (docs/decisions/0007).
//!
//! Invariants
//! - Each record has a unique sequence number. [`Sealer::is_exhausted`] reports when a key has none
//!   left.
//! - No byte of a record that fails authentication is returned.

use aws_lc_rs::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::{ConnectionTrafficSecrets, ProtocolVersion};

/// Maximum plaintext size of a record.
pub(super) const PLAIN_BYTES_MAX: usize = 1 << 14;
/// Type, version and length.
pub(super) const HEADER_BYTES: usize = 5;
/// Maximum size of a record after its header, in TLS 1.2.
pub(super) const SEALED_BYTES_MAX: usize = PLAIN_BYTES_MAX + 2048;
/// Maximum size of a record after its header, in TLS 1.3.
const SEALED_BYTES_MAX_1_3: usize = PLAIN_BYTES_MAX + 256;
/// Maximum overhead of a record: header, nonce, tag and content type.
const OVERHEAD_MAX: usize = HEADER_BYTES + EXPLICIT_NONCE_LEN + TAG_LEN + 1;
const TAG_LEN: usize = 16;
const EXPLICIT_NONCE_LEN: usize = 8;
const LEGACY_VERSION: [u8; 2] = [3, 3];

/// Number of records after which a TLS 1.3 key is updated. For AES-GCM, RFC 8446 §5.5 allows 2^24.5
/// full-size records.
const KEY_UPDATE_RECORDS: u64 = 1 << 24;
/// Number of records after which a TLS 1.2 connection is closed, since it cannot update keys. This
/// is 64 TiB of full-size records. OpenSSL and Go have no limit.
const TLS12_RECORDS_MAX: u64 = 1 << 32;

/// The content type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ContentType {
    ChangeCipherSpec,
    Alert,
    Handshake,
    Data,
}

impl ContentType {
    fn code(self) -> u8 {
        match self {
            ContentType::ChangeCipherSpec => 20,
            ContentType::Alert => 21,
            ContentType::Handshake => 22,
            ContentType::Data => 23,
        }
    }

    fn from_code(code: u8) -> Option<ContentType> {
        [
            ContentType::ChangeCipherSpec,
            ContentType::Alert,
            ContentType::Handshake,
            ContentType::Data,
        ]
        .into_iter()
        .find(|content_type| content_type.code() == code)
    }
}

/// The reason why a record was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordError {
    /// Authentication failed.
    BadMac,
    TooLong(usize),
    /// The content type is not allowed here.
    Unexpected,
}

/// The length of the record at the start of `bytes`, including its header. `None` if the header is
/// incomplete.
pub(super) fn record_len(bytes: &[u8]) -> Option<usize> {
    let &[_, _, _, high, low] = bytes.first_chunk::<HEADER_BYTES>()?;
    Some(HEADER_BYTES + usize::from(u16::from_be_bytes([high, low])))
}

/// The key, IV and sequence number of one direction of a connection.
#[derive(Debug)]
struct RecordKey {
    cipher: LessSafeKey,
    iv: [u8; NONCE_LEN],
    seq: u64,
    format: RecordFormat,
}

/// How a record is laid out around its ciphertext.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecordFormat {
    Tls13,
    /// TLS 1.2 with AES-GCM: eight bytes of the nonce are in the record.
    Gcm12,
    ChaCha12,
}

impl RecordKey {
    fn new(
        version: ProtocolVersion,
        seq: u64,
        secrets: &ConnectionTrafficSecrets,
    ) -> Option<RecordKey> {
        let (algorithm, key, iv, is_gcm) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv, true),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv, true),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&aead::CHACHA20_POLY1305, key, iv, false)
            }
            _ => return None,
        };
        let format = match (version, is_gcm) {
            (ProtocolVersion::TLSv1_3, _) => RecordFormat::Tls13,
            (ProtocolVersion::TLSv1_2, true) => RecordFormat::Gcm12,
            (ProtocolVersion::TLSv1_2, false) => RecordFormat::ChaCha12,
            _ => return None,
        };

        Some(RecordKey {
            cipher: LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).ok()?),
            iv: iv.as_ref().try_into().ok()?,
            seq,
            format,
        })
    }

    fn nonce(&self) -> [u8; NONCE_LEN] {
        let mut nonce = self.iv;
        for (byte, seq) in nonce[NONCE_LEN - 8..]
            .iter_mut()
            .zip(self.seq.to_be_bytes())
        {
            *byte ^= seq;
        }
        nonce
    }

    /// The additional authenticated data of a TLS 1.2 record.
    fn aad_tls12(&self, content_type: u8, plain_len: usize) -> [u8; 13] {
        let mut aad = [0; 13];
        aad[..8].copy_from_slice(&self.seq.to_be_bytes());
        aad[8] = content_type;
        aad[9..11].copy_from_slice(&LEGACY_VERSION);
        aad[11..].copy_from_slice(&encode_length(plain_len));
        aad
    }
}

fn encode_length(len: usize) -> [u8; 2] {
    u16::try_from(len)
        .expect("a record is shorter than 64 KiB")
        .to_be_bytes()
}

/// Encrypts outgoing records.
#[derive(Debug)]
pub(super) struct Sealer {
    key: RecordKey,
}

impl Sealer {
    pub(super) fn new(
        version: ProtocolVersion,
        seq: u64,
        secrets: &ConnectionTrafficSecrets,
    ) -> Option<Sealer> {
        RecordKey::new(version, seq, secrets).map(|key| Sealer { key })
    }

    /// Whether encrypting `record_count` more records would exceed the key's limit. If so, the key
    /// must be updated or the connection closed.
    pub(super) fn is_exhausted(&self, records: usize) -> bool {
        self.key.seq + records as u64 > self.limit()
    }

    fn limit(&self) -> u64 {
        match self.key.format {
            RecordFormat::Tls13 => KEY_UPDATE_RECORDS,
            RecordFormat::Gcm12 | RecordFormat::ChaCha12 => TLS12_RECORDS_MAX,
        }
    }

    /// Advances the sequence number so that only `remaining` records remain under this key.
    #[cfg(test)]
    pub(super) fn exhaust_key(&mut self, remaining: u64) {
        self.key.seq = self.limit() - remaining;
    }

    /// Number of records that [`Sealer::seal_all`] produces for this many bytes.
    pub(super) fn record_count(bytes: usize) -> usize {
        bytes.div_ceil(PLAIN_BYTES_MAX)
    }

    /// Encrypts `slices`, which have `len` bytes in total, into as few records as possible.
    pub(super) fn seal_all<'a>(
        &mut self,
        slices: impl Iterator<Item = &'a [u8]>,
        len: usize,
        out: &mut Vec<u8>,
    ) {
        out.reserve(len + Sealer::record_count(len) * OVERHEAD_MAX);

        let mut open_record = None;
        for mut slice in slices {
            while !slice.is_empty() {
                let start =
                    *open_record.get_or_insert_with(|| self.start_record(ContentType::Data, out));
                let remaining = PLAIN_BYTES_MAX - (out.len() - self.plain_offset(start));
                let (head, rest) = slice.split_at(slice.len().min(remaining));
                out.extend_from_slice(head);
                if head.len() == remaining {
                    self.finish_record(ContentType::Data, start, out);
                    open_record = None;
                }
                slice = rest;
            }
        }

        if let Some(start) = open_record {
            self.finish_record(ContentType::Data, start, out);
        }
    }

    /// Appends one record.
    pub(super) fn seal(&mut self, content_type: ContentType, plain: &[u8], out: &mut Vec<u8>) {
        let start = self.start_record(content_type, out);
        out.extend_from_slice(plain);
        self.finish_record(content_type, start, out);
    }

    fn plain_offset(&self, start: usize) -> usize {
        match self.key.format {
            RecordFormat::Tls13 | RecordFormat::ChaCha12 => start + HEADER_BYTES,
            RecordFormat::Gcm12 => start + HEADER_BYTES + EXPLICIT_NONCE_LEN,
        }
    }

    /// Appends the record's header and any explicit nonce. Returns the offset of the record.
    fn start_record(&self, content_type: ContentType, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        let outer_type = match self.key.format {
            RecordFormat::Tls13 => ContentType::Data,
            RecordFormat::Gcm12 | RecordFormat::ChaCha12 => content_type,
        };
        out.extend_from_slice(&[
            outer_type.code(),
            LEGACY_VERSION[0],
            LEGACY_VERSION[1],
            0,
            0,
        ]);
        if self.key.format == RecordFormat::Gcm12 {
            out.extend_from_slice(&self.key.nonce()[NONCE_LEN - EXPLICIT_NONCE_LEN..]);
        }
        start
    }

    /// Encrypts what was appended since [`Sealer::start_record`], and appends the tag.
    fn finish_record(&mut self, content_type: ContentType, start: usize, out: &mut Vec<u8>) {
        let key = &mut self.key;
        let plain_offset = match key.format {
            RecordFormat::Gcm12 => start + HEADER_BYTES + EXPLICIT_NONCE_LEN,
            RecordFormat::Tls13 | RecordFormat::ChaCha12 => start + HEADER_BYTES,
        };
        let plain_len = out.len() - plain_offset;
        assert!(plain_len <= PLAIN_BYTES_MAX, "a record has its limit");

        if key.format == RecordFormat::Tls13 {
            out.push(content_type.code());
        }
        let sealed_len = encode_length(out.len() + TAG_LEN - start - HEADER_BYTES);
        out[start + 3..start + HEADER_BYTES].copy_from_slice(&sealed_len);

        let nonce = Nonce::assume_unique_for_key(key.nonce());
        let (prefix, plain) = out.split_at_mut(plain_offset);
        let sealed = match key.format {
            RecordFormat::Tls13 => {
                let header = &prefix[start..];
                key.cipher
                    .seal_in_place_separate_tag(nonce, Aad::from(header), plain)
            }
            RecordFormat::Gcm12 | RecordFormat::ChaCha12 => {
                let aad = key.aad_tls12(content_type.code(), plain_len);
                key.cipher
                    .seal_in_place_separate_tag(nonce, Aad::from(aad), plain)
            }
        };

        let tag = sealed.expect("a record within its limit can be sealed");
        out.extend_from_slice(tag.as_ref());
        key.seq += 1;
    }
}

/// Decrypts incoming records.
#[derive(Debug)]
pub(super) struct Opener {
    key: RecordKey,
}

impl Opener {
    pub(super) fn new(
        version: ProtocolVersion,
        seq: u64,
        secrets: &ConnectionTrafficSecrets,
    ) -> Option<Opener> {
        RecordKey::new(version, seq, secrets).map(|key| Opener { key })
    }

    /// Checks a record's declared length, including its header.
    pub(super) fn check_len(&self, record_len: usize) -> Result<(), RecordError> {
        let max = match self.key.format {
            RecordFormat::Tls13 => SEALED_BYTES_MAX_1_3,
            RecordFormat::Gcm12 | RecordFormat::ChaCha12 => SEALED_BYTES_MAX,
        };
        let len = record_len - HEADER_BYTES;
        if len > max {
            return Err(RecordError::TooLong(len));
        }
        Ok(())
    }

    /// Decrypts a whole record in place.
    pub(super) fn open<'r>(
        &mut self,
        record: &'r mut [u8],
    ) -> Result<(ContentType, &'r mut [u8]), RecordError> {
        let (header, body) = record
            .split_at_mut_checked(HEADER_BYTES)
            .ok_or(RecordError::BadMac)?;
        let outer_type = ContentType::from_code(header[0]).ok_or(RecordError::Unexpected)?;
        if header[1..3] != LEGACY_VERSION {
            return Err(RecordError::Unexpected);
        }

        let (content_type, plain) = match self.key.format {
            RecordFormat::Tls13 => {
                if outer_type != ContentType::Data {
                    return Err(RecordError::Unexpected);
                }
                self.open_tls13(header, body)?
            }
            RecordFormat::Gcm12 | RecordFormat::ChaCha12 => {
                (outer_type, self.open_tls12(outer_type, body)?)
            }
        };

        if plain.len() > PLAIN_BYTES_MAX {
            return Err(RecordError::TooLong(plain.len()));
        }
        self.key.seq += 1;
        Ok((content_type, plain))
    }

    fn open_tls13<'r>(
        &self,
        header: &[u8],
        body: &'r mut [u8],
    ) -> Result<(ContentType, &'r mut [u8]), RecordError> {
        let nonce = Nonce::assume_unique_for_key(self.key.nonce());
        let plain = self
            .key
            .cipher
            .open_in_place(nonce, Aad::from(header), body)
            .map_err(|_| RecordError::BadMac)?;

        // Padding counts as plaintext, too (RFC 8446 §5.4). The extra byte is the content type.
        if plain.len() > PLAIN_BYTES_MAX + 1 {
            return Err(RecordError::TooLong(plain.len() - 1));
        }

        // The type is the last byte that is not padding.
        let type_offset = plain.iter().rposition(|byte| *byte != 0);
        let type_offset = type_offset.ok_or(RecordError::Unexpected)?;
        let content_type =
            ContentType::from_code(plain[type_offset]).ok_or(RecordError::Unexpected)?;
        Ok((content_type, &mut plain[..type_offset]))
    }

    fn open_tls12<'r>(
        &self,
        content_type: ContentType,
        body: &'r mut [u8],
    ) -> Result<&'r mut [u8], RecordError> {
        let mut nonce = self.key.nonce();
        let explicit_len = match self.key.format {
            RecordFormat::Gcm12 => EXPLICIT_NONCE_LEN,
            RecordFormat::Tls13 | RecordFormat::ChaCha12 => 0,
        };
        let (explicit, sealed) = body
            .split_at_mut_checked(explicit_len)
            .ok_or(RecordError::BadMac)?;
        nonce[NONCE_LEN - explicit_len..].copy_from_slice(explicit);

        let plain_len = sealed
            .len()
            .checked_sub(TAG_LEN)
            .ok_or(RecordError::BadMac)?;
        let aad = self.key.aad_tls12(content_type.code(), plain_len);
        self.key
            .cipher
            .open_in_place(Nonce::assume_unique_for_key(nonce), Aad::from(aad), sealed)
            .map_err(|_| RecordError::BadMac)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::crypto::cipher::{AeadKey, Iv};

    const FORMS: [(ProtocolVersion, bool); 4] = [
        (ProtocolVersion::TLSv1_3, true),
        (ProtocolVersion::TLSv1_3, false),
        (ProtocolVersion::TLSv1_2, true),
        (ProtocolVersion::TLSv1_2, false),
    ];

    fn opener_and_key(version: ProtocolVersion, is_gcm: bool) -> (Opener, RecordKey) {
        let secrets = || {
            let key = AeadKey::from([7; 32]);
            let iv = Iv::copy(&[9; 12]);
            if is_gcm {
                ConnectionTrafficSecrets::Aes256Gcm { key, iv }
            } else {
                ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv }
            }
        };
        let opener = Opener::new(version, 0, &secrets()).expect("a cipher of ours");
        let key = RecordKey::new(version, 0, &secrets()).expect("a cipher of ours");
        (opener, key)
    }

    /// Builds a record of any length, like a peer that ignores the limits.
    fn sealed(key: &RecordKey, plain: &[u8], padding: usize) -> Vec<u8> {
        let mut body = plain.to_vec();
        let explicit = match key.format {
            RecordFormat::Gcm12 => key.nonce()[NONCE_LEN - EXPLICIT_NONCE_LEN..].to_vec(),
            RecordFormat::ChaCha12 => Vec::new(),
            RecordFormat::Tls13 => {
                body.push(ContentType::Data.code());
                body.resize(body.len() + padding, 0);
                Vec::new()
            }
        };
        let len = encode_length(explicit.len() + body.len() + TAG_LEN);
        let header = [ContentType::Data.code(), 3, 3, len[0], len[1]];
        let nonce = Nonce::assume_unique_for_key(key.nonce());
        let tag = match key.format {
            RecordFormat::Tls13 => {
                key.cipher
                    .seal_in_place_separate_tag(nonce, Aad::from(header), &mut body)
            }
            RecordFormat::Gcm12 | RecordFormat::ChaCha12 => {
                let aad = key.aad_tls12(ContentType::Data.code(), plain.len());
                key.cipher
                    .seal_in_place_separate_tag(nonce, Aad::from(aad), &mut body)
            }
        };
        [&header, &explicit[..], &body, tag.expect("sealed").as_ref()].concat()
    }

    #[test]
    fn plaintext_has_16_kib_at_most() {
        for (version, is_gcm) in FORMS {
            let open = |len: usize, padding: usize| {
                let (mut opener, key) = opener_and_key(version, is_gcm);
                let mut record = sealed(&key, &vec![b'x'; len], padding);
                opener.check_len(record.len()).expect("that fits");
                opener.open(&mut record).map(|(_, plain)| plain.len())
            };
            assert_eq!(open(16_384, 0), Ok(16_384), "{version:?}");
            assert_eq!(
                open(16_385, 0),
                Err(RecordError::TooLong(16_385)),
                "{version:?}"
            );
            if version == ProtocolVersion::TLSv1_3 {
                assert_eq!(open(16_300, 84), Ok(16_300));
                assert_eq!(open(16_300, 85), Err(RecordError::TooLong(16_385)));
            }
        }
    }

    #[test]
    fn the_length_of_a_record_is_limited_by_its_version() {
        for (version, is_gcm) in FORMS {
            let (opener, _) = opener_and_key(version, is_gcm);
            let max = match version {
                ProtocolVersion::TLSv1_3 => 16_384 + 256,
                _ => 16_384 + 2048,
            };
            assert_eq!(opener.check_len(HEADER_BYTES + max), Ok(()), "{version:?}");
            let verdict = opener.check_len(HEADER_BYTES + max + 1);
            assert_eq!(verdict, Err(RecordError::TooLong(max + 1)), "{version:?}");
        }
    }
}
