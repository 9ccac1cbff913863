//! The accounts `A` and `B` of a site, in its file or as tokens that a server loads on demand.
//!
//! `A` exports the service `svc.>` and the stream `news.>`. `B` may import them, the second one as
//! `a.news.>`.

use crate::links::nodes::{Node, Port, user};
use crate::support::Folder;
use crate::support::tokens::{credentials, free, token, unlimited};
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::fs;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Account {
    A,
    B,
}

/// What holds for all servers of a site.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rules {
    pub(crate) has_tokens: bool,
    pub(crate) imports_service: bool,
    pub(crate) imports_stream: bool,
    /// `A` has JetStream, in a domain with the name of the site.
    pub(crate) has_domain: bool,
}

/// The keys of all sites, and their files.
#[derive(Debug)]
pub(crate) struct Keys {
    operator: KeyPair,
    system: KeyPair,
    accounts: [KeyPair; 2],
    user: KeyPair,
    folder: Folder,
}

impl Keys {
    pub(crate) fn new() -> Keys {
        Keys {
            operator: KeyPair::new_operator(),
            system: KeyPair::new_account(),
            accounts: [(); 2].map(|()| KeyPair::new_account()),
            user: KeyPair::new_user(),
            folder: Folder::create().expect("a folder"),
        }
    }

    /// The lines about accounts for the server with this name.
    pub(crate) fn config(&self, rules: Rules, server: &str) -> String {
        if rules.has_tokens {
            self.config_with_tokens(rules, server)
        } else {
            config_with_users(rules)
        }
    }

    /// The fields for the `CONNECT` of a client.
    pub(crate) fn login(&self, rules: Rules, account: Account) -> String {
        if rules.has_tokens {
            format!(r#","jwt":"{}""#, self.user_token(account))
        } else {
            user(&format!("{account:?}"))
        }
    }

    /// The same for a client of the system account.
    pub(super) fn system_login(&self, rules: Rules) -> String {
        if rules.has_tokens {
            format!(r#","jwt":"{}""#, self.token_of_user_in(&self.system))
        } else {
            user("sys")
        }
    }

    /// The remote that joins an account to that of the same name on `hub`.
    pub(super) fn remote(&self, rules: [Rules; 2], hub: &Node, account: Account) -> String {
        let [own, of_hub] = rules;
        let local = if own.has_tokens {
            self.accounts[account as usize].public_key()
        } else {
            format!("{account:?}")
        };
        let login = if of_hub.has_tokens {
            let path = self.folder.path().join(format!("{account:?}.creds"));
            let text = credentials(&self.user_token(account), &self.user);
            if !path.exists() {
                fs::write(&path, text).expect("a file");
            }
            format!("url: {:?}, credentials: {path:?}", hub.url(Port::Leaf, ""))
        } else {
            format!("url: {:?}", hub.url(Port::Leaf, &format!("{account:?}:p@")))
        };
        format!("{{ {login}, account: {local:?}, first_info_timeout: 20s }}")
    }

    fn user_token(&self, account: Account) -> String {
        self.token_of_user_in(&self.accounts[account as usize])
    }

    fn token_of_user_in(&self, account: &KeyPair) -> String {
        let mut claims = free();
        claims["bearer_token"] = json!(true);
        token(account, &self.user, "user", claims, json!({}))
    }

    fn config_with_tokens(&self, rules: Rules, server: &str) -> String {
        let [a, b] = &self.accounts;
        let mut limits = unlimited();
        for limit in ["mem_storage", "disk_storage", "streams", "consumer"] {
            limits[limit] = json!(if rules.has_domain { -1 } else { 0 });
        }
        let service = json!({"subject": "svc.>", "type": "service"});
        let stream = json!({"subject": "news.>", "type": "stream"});
        let of_a = json!({"limits": limits, "exports": [service, stream]});
        let import = |mut export: Value, local: &str| {
            export["account"] = json!(a.public_key());
            export["local_subject"] = json!(local);
            export
        };
        let imports = [
            rules.imports_service.then(|| import(service, "svc.>")),
            rules.imports_stream.then(|| import(stream, "a.news.>")),
        ];
        let imports: Vec<Value> = imports.into_iter().flatten().collect();
        let of_b = json!({"limits": unlimited(), "imports": imports});
        let directory = self.folder.path().join(server);
        fs::create_dir(&directory).expect("a folder");
        let of_system = json!({"limits": unlimited()});
        for (key, claims) in [(&self.system, of_system), (a, of_a), (b, of_b)] {
            let text = token(&self.operator, key, "account", claims, json!({}));
            fs::write(directory.join(key.public_key() + ".jwt"), text).expect("a file");
        }
        let operator = token(
            &self.operator,
            &self.operator,
            "operator",
            json!({}),
            json!({}),
        );
        let system = self.system.public_key();
        format!(
            "operator: {operator}\nsystem_account: {system}\n\
             resolver {{ type: full, dir: {directory:?} }}\n"
        )
    }
}

fn config_with_users(rules: Rules) -> String {
    let imports = [
        (
            rules.imports_service,
            r#"{ service: { account: A, subject: "svc.>" } }"#,
        ),
        (
            rules.imports_stream,
            r#"{ stream: { account: A, subject: "news.>" }, prefix: a }"#,
        ),
    ];
    let imports = imports.iter().filter(|(has_it, _)| *has_it);
    let imports = imports.map(|(_, text)| *text).collect::<Vec<_>>().join(",");
    let jetstream = if rules.has_domain {
        "enabled"
    } else {
        "disabled"
    };
    format!(
        r#"system_account: SYS
        accounts {{
          SYS {{ users: [{{ user: sys, password: p }}] }}
          A {{
            users: [{{ user: A, password: p }}], jetstream: {jetstream}
            exports: [{{ service: "svc.>" }}, {{ stream: "news.>" }}]
          }}
          B {{ users: [{{ user: B, password: p }}], imports: [{imports}] }}
        }}
        "#
    )
}
