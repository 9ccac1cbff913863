//! Files with tokens as editors and shells save them. Only Trunkline reads all of these.

use super::realm::{Realm, member_of};
use crate::support::Launch;
use crate::support::tokens::{credentials, free, token};
use nkeys::KeyPair;
use serde_json::json;
use std::fs;

/// The text as Notepad saves it, after a careless paste.
fn untidy(text: &str) -> String {
    format!("\u{feff}{} \r\n\r\n", text.replace('\n', " \t\r\n\r\n"))
}

#[test]
fn the_jwt_command_reads_files_as_people_save_them() {
    let realm = Realm::new();
    let user = KeyPair::new_user();
    let bare = token(&realm.system, &user, "user", free(), json!({}));
    let file = realm.folder.path().join("user.creds");
    for text in [untidy(&bare), untidy(&credentials(&bare, &user))] {
        let wide =
            |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for bytes in [
            text.clone().into_bytes(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ] {
            fs::write(&file, bytes).expect("a file");
            let program = Launch::trunkline(1).command().get_program().to_owned();
            let output = std::process::Command::new(program)
                .arg("jwt")
                .arg(&file)
                .output();
            let output = output.expect("the program runs");
            let shown = String::from_utf8_lossy(&output.stdout);
            assert!(
                output.status.success() && shown.contains(&user.public_key()),
                "{output:?}"
            );
            assert!(!shown.contains(&user.seed().expect("a seed")));
        }
    }
}

#[test]
fn the_server_reads_files_as_people_save_them() {
    let realm = Realm::new();
    let account = KeyPair::new_account();
    realm.write(&account, &untidy(&realm.token(&account, json!({}))));
    let file = realm.folder.path().join("operator");
    let operator = realm.operator_token();
    fs::write(&file, untidy(&operator)).expect("a file");
    let config = realm.config().replace(&operator, &format!("{file:?}"));
    let server = Launch::trunkline(1).config_line(&config).start();
    member_of(&server.expect("the server starts"), &account);
}
