//! Storms of logins in operator mode. Any stranger can sign a token, and name an account with it.

use crate::stage::{Attack, Target};
use crate::support::Folder;
use crate::support::tokens::{free, token, unlimited};
use nkeys::KeyPair;
use serde_json::{Value, json};

/// An operator with a directory. Bystanders get in as its sentinel.
struct Operator {
    key: KeyPair,
    folder: Folder,
}

impl Operator {
    fn new() -> Operator {
        Operator {
            key: KeyPair::new_operator(),
            folder: Folder::create().expect("a folder"),
        }
    }

    fn account(&self, mut claims: Value) -> KeyPair {
        let account = KeyPair::new_account();
        claims["limits"] = unlimited();
        let text = token(&self.key, &account, "account", claims, json!({}));
        let path = self
            .folder
            .path()
            .join(format!("{}.jwt", account.public_key()));
        std::fs::write(path, text).expect("a file");
        account
    }

    fn config(&self) -> String {
        format!(
            "operator: {}\nsystem_account: {}\nresolver {{ type: full, dir: {:?} }}\ndefault_sentinel: {}",
            token(&self.key, &self.key, "operator", json!({}), json!({})),
            self.account(json!({})).public_key(),
            self.folder.path(),
            bearer(&self.account(json!({})))
        )
    }
}

fn bearer(account: &KeyPair) -> String {
    let mut claims = free();
    claims["bearer_token"] = json!(true);
    token(account, &KeyPair::new_user(), "user", claims, json!({}))
}

fn storm(target: &Target<'_>, tokens: &[String]) {
    target.log_in_again_and_again(|number| format!(r#""jwt":"{}""#, tokens[number % tokens.len()]));
}

#[test]
fn tokens_of_many_accounts() {
    let operator = Operator::new();
    let known = (0..1000).map(|_| operator.account(json!({})));
    let tokens: Vec<String> = known
        .flat_map(|one| [bearer(&one), bearer(&KeyPair::new_account())])
        .collect();
    let attack =
        Attack::named("logins to 1,000 accounts of a directory, and to 1,000 unknown ones");
    attack
        .config(&operator.config())
        .run(|target| storm(target, &tokens));
}

#[test]
fn templates_with_many_results() {
    let operator = Operator::new();
    let role = KeyPair::new_account();
    let rules = json!({"allow": ["{{tag(a)}}.{{tag(b)}}"], "deny": ["x.{{tag(a)}}.{{tag(b)}}"]});
    let template = json!({"bearer_token": true, "subs": -1, "pub": rules, "sub": rules});
    let scope = json!({"kind": "user_scope", "key": role.public_key(), "template": template});
    let account = operator.account(json!({"signing_keys": [scope]}));
    let tags: Vec<String> = (0..64)
        .flat_map(|tag| [format!("a:{tag}"), format!("b:{tag}")])
        .collect();
    let claims = json!({"issuer_account": account.public_key(), "tags": tags});
    let user = [token(
        &role,
        &KeyPair::new_user(),
        "user",
        claims,
        json!({}),
    )];
    let attack = Attack::named("logins whose templates become 16,384 permissions");
    // Each of the 40 clients has its own permissions.
    attack
        .config(&operator.config())
        .may_grow_by_mib(512)
        .run(|target| storm(target, &user));
}
