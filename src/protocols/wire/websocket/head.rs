//! The frame header: opcode, payload length and mask.
//!
//! *Hot path.*

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opcode {
    /// Continues the message of the previous frame.
    Continuation,
    Text,
    Binary,
    Close,
    Ping,
    Pong,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    pub opcode: Opcode,
    /// Whether this is the last frame of its message.
    pub is_final: bool,
    /// The message is compressed (RSV1 of its first frame).
    pub is_compressed: bool,
    pub mask: Option<[u8; 4]>,
    /// The payload length.
    pub len: u64,
}

/// A partially received frame header.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartialHeader {
    bytes: [u8; HEAD_BYTES_MAX],
    len: u8,
}

/// A protocol violation, in nats-server's wording.
pub type Violation = String;

const HEAD_BYTES_MAX: usize = 14;
const FINAL: u8 = 0x80;
const COMPRESSED: u8 = 0x40;
const RESERVED: u8 = 0x30;
const MASKED: u8 = 0x80;
const CONTROL: u8 = 0x08;
/// Maximum payload size of a control frame.
pub const CONTROL_BYTES_MAX: usize = 125;

impl Opcode {
    pub fn is_control(self) -> bool {
        matches!(self, Opcode::Close | Opcode::Ping | Opcode::Pong)
    }

    fn number(self) -> u8 {
        match self {
            Opcode::Continuation => 0,
            Opcode::Text => 1,
            Opcode::Binary => 2,
            Opcode::Close => 8,
            Opcode::Ping => 9,
            Opcode::Pong => 10,
        }
    }

    fn read(number: u8) -> Result<Opcode, Violation> {
        Ok(match number {
            0 => Opcode::Continuation,
            1 => Opcode::Text,
            2 => Opcode::Binary,
            8 => Opcode::Close,
            9 => Opcode::Ping,
            10 => Opcode::Pong,
            other => return Err(format!("unknown opcode {other}")),
        })
    }
}

impl PartialHeader {
    /// Continues reading the header from `bytes`. Returns the number of bytes consumed, and the
    /// header once it is complete.
    ///
    /// # Errors
    /// If the header is invalid.
    pub fn read(&mut self, bytes: &[u8]) -> Result<(usize, Option<FrameHeader>), Violation> {
        let mut consumed = 0;
        loop {
            let needed = self.header_len();
            let buffered = usize::from(self.len);
            if buffered == needed {
                let head = self.parse()?;
                self.len = 0;
                return Ok((consumed, Some(head)));
            }
            let count = (needed - buffered).min(bytes.len() - consumed);
            if count == 0 {
                return Ok((consumed, None));
            }
            self.bytes[buffered..buffered + count]
                .copy_from_slice(&bytes[consumed..consumed + count]);
            self.len += u8::try_from(count).unwrap_or(0);
            consumed += count;
        }
    }

    /// The header length, as far as the bytes received so far determine it.
    fn header_len(&self) -> usize {
        if self.len < 2 {
            return 2;
        }
        // A length of 126 or 127 means that the real length follows in 2 or 8 bytes.
        let length = match self.bytes[1] & !MASKED {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        let mask = if self.bytes[1] & MASKED == 0 { 0 } else { 4 };
        2 + length + mask
    }

    fn parse(&self) -> Result<FrameHeader, Violation> {
        let [first, second, rest @ ..] = self.bytes;
        if first & RESERVED != 0 {
            return Err("RSV2 and RSV3 must be clear".to_owned());
        }

        let (len, mask_offset) = match second & !MASKED {
            126 => (u16::from_be_bytes([rest[0], rest[1]]).into(), 2),
            127 => {
                let [a, b, c, d, e, f, g, h, ..] = rest;
                let len = u64::from_be_bytes([a, b, c, d, e, f, g, h]);
                if len > i64::MAX as u64 {
                    return Err("invalid 64-bit payload length".to_owned());
                }
                (len, 8)
            }
            short => (short.into(), 0),
        };

        let is_final = first & FINAL != 0;
        let is_compressed = first & COMPRESSED != 0;
        if first & CONTROL != 0 {
            if len > CONTROL_BYTES_MAX as u64 {
                return Err(
                    "control frame length bigger than maximum allowed of 125 bytes".to_owned(),
                );
            }
            if !is_final {
                return Err("control frame does not have final bit set".to_owned());
            }
            if is_compressed {
                return Err("control frame must not be compressed".to_owned());
            }
        }

        let mask = [
            rest[mask_offset],
            rest[mask_offset + 1],
            rest[mask_offset + 2],
            rest[mask_offset + 3],
        ];
        Ok(FrameHeader {
            opcode: Opcode::read(first & 0x0f)?,
            is_final,
            is_compressed,
            mask: (second & MASKED != 0).then_some(mask),
            len,
        })
    }
}

impl FrameHeader {
    /// The header of an unmasked frame, as a server sends it.
    pub fn new(opcode: Opcode, len: usize) -> FrameHeader {
        FrameHeader {
            opcode,
            is_final: true,
            is_compressed: false,
            mask: None,
            len: len as u64,
        }
    }

    /// Appends the header to `out`.
    pub fn write(&self, out: &mut Vec<u8>) {
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        out.push(
            flag(self.is_final, FINAL)
                | flag(self.is_compressed, COMPRESSED)
                | self.opcode.number(),
        );
        let masked = flag(self.mask.is_some(), MASKED);
        match (u8::try_from(self.len), u16::try_from(self.len)) {
            (Ok(short @ ..126), _) => out.push(masked | short),
            (_, Ok(len)) => {
                out.push(masked | 126);
                out.extend_from_slice(&len.to_be_bytes());
            }
            _ => {
                out.push(masked | 127);
                out.extend_from_slice(&self.len.to_be_bytes());
            }
        }
        out.extend(self.mask.iter().flatten());
    }
}

/// Masks or unmasks `bytes`, which start at `offset` in their payload.
pub fn unmask(bytes: &mut [u8], mask: [u8; 4], offset: u64) {
    let rotation = usize::try_from(offset % 4).unwrap_or(0);
    let repeated_mask: [u8; 16] = std::array::from_fn(|index| mask[(index + rotation) % 4]);

    let mut blocks = bytes.chunks_exact_mut(repeated_mask.len());
    for block in &mut blocks {
        for (byte, key) in block.iter_mut().zip(repeated_mask) {
            *byte ^= key;
        }
    }
    for (byte, key) in blocks.into_remainder().iter_mut().zip(repeated_mask) {
        *byte ^= key;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(head: &FrameHeader) -> Vec<u8> {
        let mut bytes = Vec::new();
        head.write(&mut bytes);
        bytes
    }

    #[test]
    fn heads_survive_any_cut() {
        for len in [0, 1, 125, 126, 65_535, 65_536, i64::MAX as u64] {
            for mask in [None, Some([1, 2, 3, 4])] {
                let head = FrameHeader {
                    is_final: false,
                    is_compressed: true,
                    mask,
                    ..FrameHeader::new(Opcode::Binary, 0)
                };
                let head = FrameHeader { len, ..head };
                let mut bytes = written(&head);
                let own = bytes.len();
                bytes.extend_from_slice(b"payload");
                for cut in 0..own {
                    let mut partial = PartialHeader::default();
                    assert_eq!(partial.read(&bytes[..cut]), Ok((cut, None)));
                    assert_eq!(partial.read(&bytes[cut..]), Ok((own - cut, Some(head))));
                }
            }
        }
    }

    #[test]
    fn invalid_heads_are_rejected() {
        for (bytes, text) in [
            (&[0x83, 0][..], "unknown opcode 3"),
            (&[0x92, 0], "RSV2 and RSV3 must be clear"),
            (
                &[0x89, 126, 0, 126],
                "control frame length bigger than maximum allowed of 125 bytes",
            ),
            (&[0x09, 0], "control frame does not have final bit set"),
            (&[0xc9, 0], "control frame must not be compressed"),
            (
                &[0x82, 127, 128, 0, 0, 0, 0, 0, 0, 0],
                "invalid 64-bit payload length",
            ),
        ] {
            let read = PartialHeader::default().read(bytes);
            assert_eq!(read, Err(text.to_owned()), "{bytes:?}");
        }
    }

    #[test]
    fn masks_go_on_across_cuts() {
        let plain: Vec<u8> = (0..100).collect();
        let mask = [7, 77, 177, 250];
        let mut whole = plain.clone();
        unmask(&mut whole, mask, 0);
        let naive = plain.iter().zip(mask.iter().cycle());
        assert_eq!(
            whole,
            naive.map(|(byte, key)| byte ^ key).collect::<Vec<_>>()
        );
        for cut in 0..plain.len() {
            let mut parts = whole.clone();
            unmask(&mut parts[..cut], mask, 0);
            unmask(&mut parts[cut..], mask, cut as u64);
            assert_eq!(parts, plain, "{cut}");
        }
    }
}
