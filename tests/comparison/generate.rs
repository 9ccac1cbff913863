//! Makes the script of a seed. It never looks at a server, so some steps are refused: both servers
//! must refuse these alike.

use crate::random::Random;
use crate::script::{Fields, Script, Step};
use crate::settings::{Part, ROWS, Row, fields};
use std::collections::BTreeMap;

pub(crate) const CONSUMERS: [&str; 3] = ["A", "B", "C"];
const SUBJECTS: &[&str] = &["s.a", "s.a", "s.b", "s.c.x", "s.c.y"];
const FILTERS: &[&str] = &["s.a", "s.b", "s.c.*", "s.*", "s.>"];
const SEQUENCES: &[&str] = &[
    "$first+0", "$first+1", "$first+2", "$last-2", "$last-1", "$last+0", "$last+1", "$last+3",
];

pub(crate) fn script(seed: u64) -> Script {
    let row = Row::of_seed(seed);
    // Scripts without timers are many times faster, so two rounds in three have none.
    let is_timed = !row.has("no timer") && (seed / ROWS).is_multiple_of(3);
    let mut generator = Generator {
        random: Random(!seed),
        row,
        is_timed,
        consumers: BTreeMap::new(),
        steps: Vec::new(),
    };
    let mut server = generator.row.fields(Part::Server);
    // No client sees these two, so they need not meet all other settings in each round.
    let mut hidden = Random(seed);
    if hidden.one_in(2) {
        server.insert("segment_bytes".into(), hidden.pick(&[150, 400]).into());
    }
    if generator.row.has("2 shards") && hidden.one_in(2) {
        server.insert("neighbour".into(), true.into());
    }
    generator.add("server", server);
    generator.stream();
    for _ in 0..generator.random.below(7) {
        generator.publish();
    }
    generator.consumer("A", generator.row.clone());
    for _ in 0..if is_timed { 2 } else { 4 } {
        for _ in 0..14 {
            generator.any_step();
        }
        if is_timed {
            generator.line("idle");
        }
    }
    for name in generator.consumers.clone().into_keys() {
        generator.receive(name);
    }
    generator.line(r#"direct {"seq":1,"batch":100,"next_by_subj":"s.>"}"#);
    Script {
        steps: generator.steps,
    }
}

struct Generator {
    random: Random,
    row: Row,
    is_timed: bool,
    consumers: BTreeMap<&'static str, Row>,
    steps: Vec<Step>,
}

impl Generator {
    fn line(&mut self, line: &str) {
        self.steps.push(Step::parse(line).expect("a valid step"));
    }

    fn add(&mut self, words: &str, fields: Fields) {
        let words = words.split(' ').map(str::to_owned).collect();
        self.steps.push(Step { words, fields });
    }

    /// Adds a step with one of these sets of fields.
    fn add_one_of(&mut self, words: &str, choices: &[&str]) {
        let fields = self.one_of(choices);
        self.add(words, fields);
    }

    /// One of these sets of fields, with random values for `SEQ`, `SUBJECT` and `FILTER`.
    fn one_of(&mut self, choices: &[&str]) -> Fields {
        let mut json = self.random.pick(choices).to_owned();
        for (word, values) in [
            ("SEQ", SEQUENCES),
            ("SUBJECT", SUBJECTS),
            ("FILTER", FILTERS),
        ] {
            json = json.replace(word, &format!("{:?}", self.random.pick(values)));
        }
        fields(&json)
    }

    fn timer_is(&self, name: &str) -> bool {
        self.is_timed && self.row.has(name)
    }

    fn any_step(&mut self) {
        let names: Vec<_> = self.consumers.keys().copied().collect();
        let name = (!names.is_empty()).then(|| self.random.pick(&names));
        match (self.random.below(100), name) {
            (0..30, _) => self.publish(),
            (30..48, Some(name)) => self.receive(name),
            (48..68, Some(name)) => self.ack(name),
            (68..72, Some(name)) => self.change(name),
            (72..78, Some(name)) => self.control(name),
            (78..82, _) => self.update(),
            (82..88, _) => self.remove(),
            (88..92, _) => self.read(),
            (92..95, _) => self.restart(),
            _ => {
                let free = CONSUMERS.into_iter().find(|name| !names.contains(name));
                let row = self.row.with_another_consumer(&mut self.random);
                match free {
                    Some(name) => self.consumer(name, row),
                    None => self.publish(),
                }
            }
        }
    }

    fn stream(&mut self) {
        let mut config = self.row.fields(Part::Stream);
        config.extend(fields(r#""allow_direct":true"#));
        if self.timer_is("short age") {
            config.extend(fields(r#""max_age":"$short""#));
        } else if self.timer_is("short window") {
            config.extend(fields(r#""duplicate_window":"$short""#));
        } else if self.timer_is("short schedule") {
            config.extend(fields(r#""allow_msg_schedules":true"#));
        }
        self.add("stream", config);
    }

    fn consumer(&mut self, name: &'static str, row: Row) {
        let mut config = row.fields(Part::Consumer);
        let is_push = config.contains_key("deliver_subject");
        if is_push {
            config.insert("deliver_subject".into(), format!("deliver.{name}").into());
        }
        if self.timer_is("short ack wait") {
            config.extend(fields(r#""ack_wait":"$short""#));
            if is_push {
                // Without a limit, the deliveries of an `idle` would never end.
                config.entry("max_deliver").or_insert(3.into());
            }
        } else if self.timer_is("short backoff") {
            config.extend(fields(r#""backoff":["$short","$long"]"#));
        } else if !row.has("ack none") {
            config.extend(fields(r#""ack_wait":"$long""#));
        }
        if self.timer_is("short inactivity") {
            config.extend(fields(r#""inactive_threshold":"$short""#));
        }
        self.add(&format!("consumer {name}"), config);
        self.consumers.insert(name, row);
        if !self.random.one_in(3) {
            self.receive(name);
        }
    }

    fn publish(&mut self) {
        let mut headers = Fields::new();
        // An empty message through an import would end most scripts with an intended difference.
        let least = usize::from(!self.row.has("own account"));
        let mut size = self.random.pick(&[least, 8, 8, 8, 8, 40, 40, 150]);
        if self.row.has("counter") && !self.random.one_in(10) {
            headers = self.one_of(&[r#""Nats-Incr":"+1""#, r#""Nats-Incr":"-20""#]);
            size = 0;
        }
        let has_ttl = self.row.has("ttl") || self.row.has("markers");
        if self.timer_is("short ttl") && self.random.one_in(2) {
            headers.extend(fields(r#""Nats-TTL":"$ttl""#));
        } else if has_ttl && self.random.one_in(4) {
            headers.extend(self.one_of(&[r#""Nats-TTL":"never""#, r#""Nats-TTL":"2h""#]));
        }
        if (self.row.has("rollup") || self.row.has("markers")) && self.random.one_in(5) {
            let scope = self.random.pick(&["sub", "sub", "sub", "all"]);
            headers.insert("Nats-Rollup".into(), scope.into());
        }
        if self.timer_is("short schedule") && self.random.one_in(3) {
            let schedule = r#""Nats-Schedule":"@at $soon","Nats-Schedule-Target":SUBJECT"#;
            headers.extend(self.one_of(&[schedule]));
        }
        let often = if self.timer_is("short window") { 1 } else { 7 };
        if self.random.one_in(often) {
            headers.insert(
                "Nats-Msg-Id".into(),
                self.random.pick(&["x", "y", "z"]).into(),
            );
        }
        if self.random.one_in(8) {
            headers.extend(self.one_of(&[
                r#""Nats-Expected-Last-Sequence":"$last+0""#,
                r#""Nats-Expected-Last-Sequence":SEQ"#,
                r#""Nats-Expected-Last-Subject-Sequence":"0""#,
                r#""Nats-Expected-Last-Subject-Sequence":SEQ"#,
                r#""Nats-Expected-Last-Subject-Sequence":"$last+0",
                   "Nats-Expected-Last-Subject-Sequence-Subject":FILTER"#,
                r#""Nats-Expected-Last-Msg-Id":"x""#,
                r#""Nats-Expected-Stream":"S""#,
                r#""Colour":"red""#,
            ]));
        }
        let subject = self.random.pick(SUBJECTS);
        if self.row.has("atomic") && self.random.one_in(4) {
            let others = [(); 2].map(|()| self.random.pick(SUBJECTS)).join(" ");
            self.add(&format!("batch {others} {subject}"), headers);
        } else {
            self.add(&format!("pub {subject} {size}"), headers);
        }
    }

    fn receive(&mut self, name: &str) {
        let row = self.consumers[name].clone();
        if row.has("push") || row.has("flow control") {
            return self.line(&format!("listen {name}"));
        } else if row.has("push group") {
            return self.line(&format!("listen {name} q"));
        }
        let mut request = if self.timer_is("short pulls") && self.random.one_in(2) {
            fields(r#""expires":"$short""#)
        } else {
            self.one_of(&[
                r#""no_wait":true"#,
                r#""no_wait":true"#,
                r#""no_wait":true,"expires":"$long""#,
                r#""expires":"$long""#,
                "",
            ])
        };
        request.insert("batch".into(), self.random.pick(&[1, 2, 3, 3, 5]).into());
        if self.random.one_in(10) {
            request.insert("max_bytes".into(), self.random.pick(&[30, 200, 400]).into());
        }
        if row.has("overflow") {
            request.extend(self.one_of(&["", r#""min_pending":2"#, r#""min_ack_pending":1"#]));
        } else if row.has("pinned") {
            request.extend(self.one_of(&["", r#""id":"$pin""#, r#""id":"$pin""#]));
        } else if row.has("prioritized") {
            request.insert("priority".into(), self.random.below(3).into());
        }
        if row.fields(Part::Consumer).contains_key("priority_groups") {
            request.insert("group".into(), "g".into());
        }
        self.add(&format!("pull {name}"), request);
    }

    fn ack(&mut self, name: &str) {
        let which = self.random.pick(&[0, 0, 0, 1, 1, 2, 3]);
        let (verb, form) = self.random.pick(&[
            ("ack", "+ACK"),
            ("ack", "+ACK"),
            ("ack", "+ACK"),
            ("plain-ack", "+ACK"),
            ("plain-ack", ""),
            ("late-ack", "+ACK"),
            ("late-ack", "-NAK"),
            ("ack", "-NAK"),
            ("ack", "-NAK"),
            ("ack", r#"-NAK {"delay":"$long"}"#),
            ("ack", "+WPI"),
            ("ack", "+TERM"),
            ("plain-ack", "+TERM reason"),
            ("ack", "+NXT"),
        ]);
        // `+NXT` is a pull without a group, with which nats-server gives the pin to all pulls.
        let has_groups =
            self.consumers[name].has("pinned") || self.consumers[name].has("prioritized");
        let form = if has_groups && form == "+NXT" {
            "+ACK"
        } else {
            form
        };
        if self.timer_is("short pause") && self.random.one_in(3) {
            self.line(&format!(r#"pause {name} {{"pause_until":"$soon"}}"#));
        } else if self.timer_is("short backoff") && self.random.one_in(4) {
            self.line(&format!(r#"ack {name} {which} -NAK {{"delay":"$short"}}"#));
        } else {
            self.line(&format!("{verb} {name} {which} {form}"));
        }
    }

    /// No change removes the filter: nats-server delivers no new messages after that.
    fn change(&mut self, name: &str) {
        if self.consumers[name].has("prioritized") && self.random.one_in(3) {
            return self.line(&format!(
                r#"change {name} {{"priority_policy":"pinned_client"}}"#
            ));
        }
        self.add_one_of(
            &format!("change {name}"),
            &[
                r#""filter_subject":FILTER,"filter_subjects":null"#,
                r#""filter_subject":FILTER,"filter_subjects":null"#,
                r#""filter_subject":null,"filter_subjects":["s.a","s.c.y"]"#,
                r#""max_ack_pending":1"#,
                r#""max_ack_pending":4"#,
                r#""max_deliver":2"#,
                r#""max_deliver":3"#,
                r#""headers_only":true"#,
                r#""description":"changed""#,
                r#""max_batch":2"#,
                r#""ack_policy":"all""#,
            ],
        );
    }

    fn control(&mut self, name: &'static str) {
        match self.random.below(10) {
            0 if self.consumers[name].has("push") => {
                self.line(&format!("leave {name}"));
                self.line(&format!(
                    r#"change {name} {{"deliver_subject":"deliver.{name}.2"}}"#
                ));
            }
            0..3 => self.add_one_of(&format!("reset {name}"), &["", r#""seq":SEQ"#]),
            3 => self.line(&format!(r#"pause {name} {{"pause_until":"$later"}}"#)),
            4 | 5 if self.consumers[name].has("pinned") => {
                self.line(&format!(r#"unpin {name} {{"group":"g"}}"#));
            }
            4 | 5 => self.line(&format!("pause {name}")),
            6 | 7 => self.line(&format!("leave {name}")),
            _ => self.delete(name),
        }
    }

    fn delete(&mut self, name: &str) {
        self.line(&format!("delete {name}"));
        self.consumers.remove(name);
    }

    fn update(&mut self) {
        if self.random.one_in(20) {
            let ends = [
                r#""sealed":true"#,
                r#""deny_delete":true"#,
                r#""deny_purge":true"#,
            ];
            return self.add_one_of("update", &ends);
        }
        self.add_one_of(
            "update",
            &[
                r#""max_msgs":2"#,
                r#""max_msgs":6"#,
                r#""max_bytes":300"#,
                r#""max_msgs":-1,"max_bytes":-1"#,
                r#""max_msgs_per_subject":1"#,
                r#""max_msgs_per_subject":2"#,
                r#""max_msgs_per_subject":-1"#,
                r#""max_msg_size":60"#,
                r#""discard":"new""#,
                r#""discard":"old","discard_new_per_subject":false"#,
                r#""retention":"interest""#,
                r#""retention":"limits""#,
                r#""subjects":["s.a","s.c.*"]"#,
                r#""subjects":["s.>"]"#,
                r#""allow_rollup_hdrs":true"#,
                r#""republish":{"src":FILTER,"dest":"again.all","headers_only":true}"#,
            ],
        );
    }

    fn remove(&mut self) {
        match self.random.below(20) {
            0 => {
                self.line("delete-stream");
                self.begin_again();
            }
            1..10 => self.add_one_of("erase", &[r#""seq":SEQ"#, r#""seq":SEQ,"no_erase":true"#]),
            _ => self.add_one_of(
                "purge",
                &[
                    "",
                    r#""filter":FILTER"#,
                    r#""filter":FILTER"#,
                    r#""seq":SEQ"#,
                    r#""keep":2"#,
                    r#""filter":FILTER,"keep":1"#,
                    r#""filter":FILTER,"seq":SEQ"#,
                ],
            ),
        }
    }

    fn read(&mut self) {
        let one = [
            r#""seq":SEQ"#,
            r#""last_by_subj":FILTER"#,
            r#""seq":SEQ,"next_by_subj":FILTER"#,
            r#""start_time":"$earlier""#,
        ];
        let many = [
            r#""seq":SEQ,"batch":3,"next_by_subj":FILTER"#,
            r#""seq":1,"batch":9,"max_bytes":100,"next_by_subj":"s.>""#,
            r#""multi_last":[FILTER]"#,
            r#""multi_last":["s.>"],"up_to_seq":SEQ"#,
            r#""multi_last":["s.>"],"batch":2"#,
        ];
        match self.random.below(8) {
            0 | 1 => self.add_one_of("get", &one),
            2 | 3 => self.add_one_of("direct", &one),
            4 | 5 => self.add_one_of("direct", &many),
            6 => self.add_one_of("info", &[r#""subjects_filter":FILTER"#]),
            _ => self.line("account"),
        }
    }

    fn restart(&mut self) {
        if self.row.has("memory") && !self.random.one_in(4) {
            return self.publish();
        }
        if self.random.one_in(5) {
            for name in self.consumers.clone().into_keys() {
                self.delete(name);
            }
            self.line("kill");
        } else {
            self.line("restart");
        }
        if self.row.has("memory") {
            self.begin_again();
        }
        self.consumers.retain(|_, row| !row.has("state in memory"));
    }

    fn begin_again(&mut self) {
        self.consumers.clear();
        self.stream();
    }
}
