//! Subjects and patterns of 2,000 tokens.

use crate::stage::{Attack, lines};

const DEPTH: usize = 2000;

#[test]
fn deep_subjects() {
    let literal = "a.".repeat(DEPTH);
    let wild = "*.".repeat(DEPTH);
    let attack = Attack::named("subjects and wildcards of 2,000 tokens");
    attack.run(|target| {
        let mut round = 0;
        target.flood_with(target.join(), |client| {
            round += 1;
            client.send(&lines(8, |number| {
                let end = format!("{round}.{number}");
                let sid = number % 4;
                format!("SUB {wild}{end} {sid}\r\nPUB {literal}{end} 0\r\n\r\nUNSUB {sid}")
            }))
        });
    });
}
