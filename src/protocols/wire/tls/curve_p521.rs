//! Key exchange on the curve P-521, which rustls does not have.
//!
//! No client needs this curve, because every client with P-521 also supports P-256. It exists for
//! configuration files: nats-server's own example names `CurveP521`, and such a file must work
//! here. aws-lc does the arithmetic, as for rustls's own curves. *Once per handshake.*

use aws_lc_rs::agreement::{
    Algorithm, ECDH_P521, EphemeralPrivateKey, PublicKey, UnparsedPublicKey, agree_ephemeral,
};
use aws_lc_rs::rand::SystemRandom;
use rustls::crypto::{ActiveKeyExchange, GetRandomFailed, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved};

/// The curve, for a provider's list.
pub(super) const SECP521R1: &dyn SupportedKxGroup = &CurveP521;

static ALGORITHM: &Algorithm = &ECDH_P521;

/// The first byte of an uncompressed point. TLS allows no other format, but aws-lc would accept
/// others.
const UNCOMPRESSED: u8 = 4;

#[derive(Debug)]
struct CurveP521;

struct Exchange {
    private: EphemeralPrivateKey,
    public: PublicKey,
}

impl SupportedKxGroup for CurveP521 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let private = EphemeralPrivateKey::generate(ALGORITHM, &SystemRandom::new())
            .map_err(|_| GetRandomFailed)?;
        let public = private.compute_public_key().map_err(|_| GetRandomFailed)?;
        Ok(Box::new(Exchange { private, public }))
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

impl ActiveKeyExchange for Exchange {
    fn complete(self: Box<Self>, peer_public_key: &[u8]) -> Result<SharedSecret, Error> {
        let invalid = || Error::from(PeerMisbehaved::InvalidKeyShare);
        if peer_public_key.first() != Some(&UNCOMPRESSED) {
            return Err(invalid());
        }
        let peer_public_key = UnparsedPublicKey::new(ALGORITHM, peer_public_key);
        agree_ephemeral(self.private, peer_public_key, invalid(), |secret| {
            Ok(SharedSecret::from(secret))
        })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_get_the_same_secret() {
        let one = SECP521R1.start().unwrap();
        let other = SECP521R1.start().unwrap();
        let of_one = one.pub_key().to_vec();
        let of_other = other.pub_key().to_vec();
        // A point is two numbers of 521 bits.
        assert_eq!(of_one.len(), 1 + 2 * 66);
        assert_ne!(of_one, of_other);
        let one = one.complete(&of_other);
        let other = other.complete(&of_one);
        let one = one.unwrap();
        let other = other.unwrap();
        assert_eq!(one.secret_bytes(), other.secret_bytes());
        assert_eq!(one.secret_bytes().len(), 66);
    }

    #[test]
    fn invalid_points_are_rejected() {
        let point = SECP521R1.start().unwrap().pub_key().to_vec();
        let mut elsewhere = point.clone();
        elsewhere[132] ^= 1;
        let mut compressed = point[..67].to_vec();
        compressed[0] = 2 + (point[132] & 1);
        for wrong in [&elsewhere[..], &compressed, &point[..132], &[4], &[]] {
            let verdict = SECP521R1.start().unwrap().complete(wrong);
            assert!(matches!(
                verdict,
                Err(Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare))
            ));
        }
    }
}
