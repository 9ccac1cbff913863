//! Logs in to a NATS server with an nkey, or with the JWT and the nkey of a credentials file.
//!
//! The files are those of the `nats` command line and of the official clients. Text around the keys
//! is ignored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nkeys::{KeyPair, KeyPairType};
use std::fmt;

/// A user's nkey, and the JWT if the server uses JWTs.
#[derive(Clone)]
pub struct Signer {
    key: KeyPair,
    jwt: Option<String>,
}

impl Signer {
    /// Parses a file with an nkey seed. The error completes the sentence "the file …".
    pub fn from_nkey(text: &str) -> Result<Signer, String> {
        if find_jwt(text).is_some() {
            return Err("is a credentials file: use --creds instead of --nkey".to_owned());
        }
        let key = find_key(text)?;
        Ok(Signer { key, jwt: None })
    }

    /// Reads a credentials file, as `nsc` writes it.
    pub fn from_credentials(text: &str) -> Result<Signer, String> {
        let Some(jwt) = find_jwt(text) else {
            return Err("has no JWT. For the seed of an nkey, use --nkey".to_owned());
        };
        Ok(Signer {
            key: find_key(text)?,
            jwt: Some(jwt.to_owned()),
        })
    }

    /// The fields of `CONNECT` that log the user in.
    pub(super) fn sign_nonce(&self, nonce: &str) -> [(&'static str, String); 2] {
        let signature = self.key.sign(nonce.as_bytes());
        let signature = signature.expect("a key pair created from a seed can sign");
        let identity = match &self.jwt {
            Some(jwt) => ("jwt", jwt.clone()),
            None => ("nkey", self.key.public_key()),
        };
        [identity, ("sig", URL_SAFE_NO_PAD.encode(signature))]
    }
}

/// Shows only the public key, because the seed is secret.
impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Signer")
            .field(&self.key.public_key())
            .finish()
    }
}

impl PartialEq for Signer {
    fn eq(&self, other: &Signer) -> bool {
        self.key.public_key() == other.key.public_key() && self.jwt == other.jwt
    }
}

impl Eq for Signer {}

/// Finds a JWT: three dot-separated parts, the first of which is base64-encoded JSON and therefore
/// starts with `eyJ`.
fn find_jwt(text: &str) -> Option<&str> {
    let mut lines = text.lines().map(str::trim);
    lines.find(|line| line.starts_with("eyJ") && line.split('.').count() == 3)
}

fn find_key(text: &str) -> Result<KeyPair, String> {
    let mut lines = text.lines().map(str::trim);
    let key = lines.find_map(|line| KeyPair::from_seed(line).ok());
    let key = key.ok_or("contains no nkey seed: a user seed is a line that begins with SU")?;
    match key.key_pair_type() {
        KeyPairType::User => Ok(key),
        other => Err(format!(
            "has the seed of another kind of nkey ({other:?}): a user seed begins with SU"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JWT: &str = "eyJ0eXAiOiJKV1QifQ.eyJzdWIiOiJVIn0.c2ln";

    fn seed() -> String {
        KeyPair::new_user().seed().unwrap()
    }

    #[test]
    fn files_are_read_with_and_without_decoration() {
        let seed = seed();
        let plain = Signer::from_nkey(&seed).unwrap();
        let decorated = format!("# ann\r\n  {seed}\r\n");
        assert_eq!(Signer::from_nkey(&decorated), Ok(plain));
        let file = format!(
            "-----BEGIN NATS USER JWT-----\n{JWT}\n------END NATS USER JWT------\n\n***** IMPORTANT *****\n\n\
             -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
        );
        let signer = Signer::from_credentials(&file).unwrap();
        assert_eq!(signer.sign_nonce("n")[0], ("jwt", JWT.to_owned()));
        assert_eq!(
            Signer::from_credentials(&format!("{JWT}\n{seed}")),
            Ok(signer)
        );
    }

    #[test]
    fn errors_in_key_files_do_not_show_secrets() {
        let seed = seed();
        let account = KeyPair::new_account().seed().unwrap();
        let both = format!("{JWT}\n{seed}");
        let faults = [
            (Signer::from_nkey(""), "contains no nkey seed"),
            (Signer::from_nkey(&account), "another kind of nkey"),
            (Signer::from_nkey(&both), "use --creds"),
            (Signer::from_credentials(&seed), "use --nkey"),
            (Signer::from_credentials(JWT), "contains no nkey seed"),
        ];
        for (read, expected) in faults {
            let told = read.unwrap_err();
            assert!(told.contains(expected), "{told}");
            assert!(!told.contains(&seed) && !told.contains(&account), "{told}");
        }
        let shown = format!("{:?}", Signer::from_nkey(&seed).unwrap());
        assert!(!shown.contains(&seed), "{shown}");
    }
}
