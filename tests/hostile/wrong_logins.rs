//! Clients that guess passwords. Comparing one with a bcrypt hash takes a good part of a core's
//! time.

use crate::stage::Attack;

#[test]
fn wrong_logins() {
    let hash = bcrypt::hash("secret", 10).expect("a hash");
    let config = format!(
        "authorization {{ users: [ {{ user: ann, password: \"{hash}\" }}, {{ user: quiet, password: p }} ] }}\nno_auth_user: quiet"
    );
    let attack = Attack::named("40 clients guess the password of a user");
    attack.config(&config).run(|target| {
        target.log_in_again_and_again(|number| format!(r#""user":"ann","pass":"{}""#, number % 40));
    });
}
