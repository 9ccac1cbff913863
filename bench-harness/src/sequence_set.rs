//! A compressed set of message sequences that can be stored in a record.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use roaring::RoaringBitmap;
use serde::{Deserialize, Serialize};
use std::ops::{Deref, DerefMut, Range};

/// A set of one publisher's message sequences. An account that is out of storage can reject
/// millions of consecutive messages, so the set is a compressed bitmap. In JSON, the set is
/// Roaring's portable format in base64.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct SequenceSet(RoaringBitmap);

impl SequenceSet {
    /// The number of members in `range`.
    pub fn count_in_range(&self, range: Range<u64>) -> u64 {
        let clamp = |sequence| u32::try_from(sequence).unwrap_or(u32::MAX);
        self.0
            .range_cardinality(clamp(range.start)..clamp(range.end))
    }
}

impl Deref for SequenceSet {
    type Target = RoaringBitmap;

    fn deref(&self) -> &RoaringBitmap {
        &self.0
    }
}

impl DerefMut for SequenceSet {
    fn deref_mut(&mut self) -> &mut RoaringBitmap {
        &mut self.0
    }
}

impl From<SequenceSet> for String {
    fn from(SequenceSet(mut bitmap): SequenceSet) -> String {
        bitmap.optimize();
        let mut bytes = Vec::new();
        let result = bitmap.serialize_into(&mut bytes);
        result.expect("writing to a Vec cannot fail");
        BASE64_STANDARD.encode(bytes)
    }
}

impl TryFrom<String> for SequenceSet {
    type Error = String;

    fn try_from(text: String) -> Result<SequenceSet, String> {
        let bytes = BASE64_STANDARD
            .decode(text)
            .map_err(|error| error.to_string())?;
        let bitmap = RoaringBitmap::deserialize_from(&bytes[..]);
        bitmap.map(SequenceSet).map_err(|error| error.to_string())
    }
}
