//! Public nkeys.

use nkeys::KeyPairType;

/// Whether `text` is a public nkey of this type.
pub fn is_public_key(text: &str, key_type: &KeyPairType) -> bool {
    nkeys::from_public_key(text).is_ok_and(|(prefix, _)| KeyPairType::from(prefix) == *key_type)
}
