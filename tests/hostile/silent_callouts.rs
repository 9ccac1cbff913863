//! A storm of logins for an auth callout whose service is away. The server signs and encrypts a
//! request for each.

use crate::stage::Attack;
use nkeys::{KeyPair, XKey};

#[test]
fn silent_callouts() {
    let issuer = KeyPair::new_account().public_key();
    let xkey = XKey::new().public_key();
    let config = format!(
        "no_auth_user: quiet\nauthorization {{ users: [ {{ user: quiet, password: p }} ], \
         auth_callout {{ issuer: {issuer}, xkey: {xkey}, auth_users: [quiet] }} }}"
    );
    let attack = Attack::named("logins for an auth callout whose service is away");
    attack.config(&config).run(|target| {
        target.log_in_again_and_again(|number| format!(r#""user":"ann","pass":"{number:3000}""#));
    });
}
