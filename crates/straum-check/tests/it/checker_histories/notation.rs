//! Reads histories in the notation of `docs/anomalies.md`.

use std::collections::BTreeMap;

use straum_check::history::{
    ABANDONED, Action, AdminRequest, Error, Fault, History, INVALID_PARTITIONS, KeyId, Keyed,
    Message, OUT_OF_RANGE, Offset, Operation, Outcome, Rule, TOPIC_ALREADY_EXISTS,
    UNKNOWN_TOPIC_OR_PARTITION, Violation,
};
use straum_check::time::SECOND;

/// The time between two lines.
const LINE_NS: u64 = 10;

pub(crate) fn parse(text: &str) -> (History, Option<f64>) {
    let mut parser = Parser::default();
    parser.history.finished = true;
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        parser.line(line);
    }
    (parser.history, parser.availability)
}

#[derive(Default)]
struct Parser {
    history: History,
    availability: Option<f64>,
    /// The time that passed besides that of the lines.
    passed_ns: u64,
    keys: BTreeMap<String, KeyId>,
}

impl Parser {
    fn line(&mut self, line: &str) {
        let words: Vec<_> = line.split_whitespace().collect();
        match words[..] {
            ["unfinished"] => self.history.finished = false,
            ["demand", "availability", share] => {
                self.availability = Some(share.parse().unwrap());
            }
            [time, "later"] => self.passed_ns += span(time),
            ["fault", "for", time] => self.fault(time, None),
            ["fault", "of", group, "for", time] => self.fault(time, Some(number(group, 'g'))),
            [node, "breaks", rule] => self.violation(node, rule),
            ["last", "committed", who, ..] => self.operation((true, true), who, &words[3..]),
            ["last", who, ..] => self.operation((true, false), who, &words[2..]),
            ["committed", who, ..] => self.operation((false, true), who, &words[2..]),
            [who, ..] => self.operation((false, false), who, &words[1..]),
            [] => unreachable!("blank lines are left out"),
        }
    }

    fn now(&self) -> u64 {
        self.history.operations.len() as u64 * LINE_NS + self.passed_ns
    }

    fn fault(&mut self, time: &str, group: Option<u32>) {
        let from_ns = self.now();
        let until_ns = Some(from_ns + span(time));
        let (kind, detail) = ("kill".into(), "n0".into());
        self.history.faults.push(Fault { kind, detail, from_ns, until_ns, group });
    }

    fn violation(&mut self, node: &str, rule: &str) {
        let rule: Rule = serde_json::from_value(rule.into()).unwrap();
        self.history.violations.push(Violation {
            at_ns: 7,
            node: number(node, 'n'),
            line_number: 3,
            rule,
            text: "it is wrong".into(),
            line: "oops".into(),
        });
    }

    fn operation(&mut self, (last, committed): (bool, bool), who: &str, words: &[&str]) {
        let (words, more_ns) = match words {
            [words @ .., more] if more.starts_with('+') => (words, span(&more[1..])),
            _ => (words, 0),
        };
        let (who, member) = who.split_once('/').unwrap_or((who, ""));
        let (group, generation) = member.split_once(':').unwrap_or((member, ""));
        let (process, node) = who.split_once('@').unwrap();
        let arrow = words.iter().position(|word| *word == "->").unwrap_or(words.len());
        let (request, reply) = (&words[..arrow], words.get(arrow + 1..).unwrap_or(&["ok"]));
        let invoked_ns = self.now();
        let (request, sequence) = match request {
            [request @ .., sequence] if sequence.starts_with('#') => (request, &sequence[1..]),
            _ => (request, ""),
        };
        let (request, transaction) = match request {
            [request @ .., "in", transaction] => (request, Some(number(transaction, 't'))),
            _ => (request, None),
        };
        let (request, copy_of) = match request {
            [request @ .., "copies", value] => (request, value.parse().ok()),
            _ => (request, None),
        };
        let action = self.action(request, &reply[1..]);
        self.history.operations.push(Operation {
            process: number(process, 'p'),
            node: number(node, 'n'),
            group: (!group.is_empty()).then(|| number(group, 'g')),
            generation: generation.trim_start_matches('e').parse().ok(),
            own_epoch: generation.starts_with('e'),
            sequence: sequence.parse().ok(),
            transaction,
            copy_of,
            committed,
            last,
            invoked_ns,
            completed_ns: invoked_ns + more_ns + LINE_NS / 2,
            outcome: outcome(reply[0]),
            action,
        });
    }

    fn action(&mut self, request: &[&str], response: &[&str]) -> Action {
        match request {
            ["send", key, value, record @ ..] => Action::Send {
                key: self.key(key),
                value: value.parse().unwrap(),
                offset: response.first().map(|offset| offset.parse().unwrap()),
                record: match record {
                    [] => None,
                    [what, key] => {
                        let tombstone = *what == "deletes";
                        Some(Keyed { key: key.parse().unwrap(), tombstone })
                    }
                    _ => panic!("no record: {record:?}"),
                },
            },
            ["delete", name] => {
                let keys = vec![self.key(name)];
                // The next log of this name is another one.
                let deleted = self.keys.remove(*name).unwrap();
                self.keys.insert(format!("-{name}"), deleted);
                Action::Delete { keys }
            }
            ["end", how] => Action::End { commits: *how == "commits" },
            ["poll", from @ ..] => {
                Action::Poll { from: self.offsets(from), messages: self.messages(response) }
            }
            ["commit", offsets @ ..] => Action::Commit { offsets: self.offsets(offsets) },
            ["assign", keys @ .., "from", "beginning"] => self.assign(keys, true, &[]),
            ["assign", keys @ ..] => self.assign(keys, false, response),
            ["latest", keys @ ..] => Action::Latest {
                keys: keys.iter().map(|key| self.key(key)).collect(),
                ends: self.offsets(response),
            },
            ["topic", topic, request @ ..] => {
                Action::Admin { topic: (*topic).into(), request: admin(request, response) }
            }
            ["zombie", kind] => Action::ZombieCommit {
                transactional: *kind == "txn-commit",
                took_effect: response == ["took-effect"],
            },
            ["crash"] => Action::Crash,
            _ => panic!("no operation: {request:?}"),
        }
    }

    fn assign(&mut self, keys: &[&str], from_beginning: bool, response: &[&str]) -> Action {
        let keys: Vec<_> = keys.iter().map(|key| self.key(key)).collect();
        let committed = self.offsets(response);
        let known: BTreeMap<_, _> = committed.iter().copied().collect();
        let positions = keys.iter().map(|key| (*key, known.get(key).map_or(0, |at| at + 1)));
        let positions = positions.collect();
        Action::Assign { keys, from_beginning, committed, positions }
    }

    /// `k:0 l:3`
    fn offsets(&mut self, words: &[&str]) -> Vec<(KeyId, Offset)> {
        let pairs = words.iter().map(|word| word.split_once(':').unwrap());
        pairs.map(|(key, offset)| (self.key(key), offset.parse().unwrap())).collect()
    }

    /// `k 0=5 1=6 l 3=9`
    fn messages(&mut self, words: &[&str]) -> Vec<(KeyId, Vec<(Offset, Message)>)> {
        let mut messages: Vec<(KeyId, Vec<_>)> = Vec::new();
        for word in words {
            if let Some((offset, text)) = word.split_once('=') {
                let value = text.parse().map(Message::Value);
                let message = value.unwrap_or_else(|_| Message::Foreign((*text).into()));
                messages.last_mut().unwrap().1.push((offset.parse().unwrap(), message));
            } else {
                messages.push((self.key(word), Vec::new()));
            }
        }
        messages
    }

    fn key(&mut self, name: &str) -> KeyId {
        let names = &mut self.history.keys;
        *self.keys.entry(name.into()).or_insert_with(|| {
            names.push(name.into());
            KeyId::try_from(names.len()).unwrap() - 1
        })
    }
}

fn admin(request: &[&str], response: &[&str]) -> AdminRequest {
    let config = |word: &&str| {
        let (name, value) = word.split_once('=').unwrap();
        (name.to_owned(), value.to_owned())
    };
    match request {
        ["create", count] => AdminRequest::CreateTopic { partitions: count.parse().unwrap() },
        ["grow", count] => AdminRequest::CreatePartitions { count: count.parse().unwrap() },
        ["set", word] => {
            let (name, value) = config(word);
            AdminRequest::SetConfig { name, value }
        }
        ["delete"] => AdminRequest::DeleteTopic,
        ["metadata"] => AdminRequest::Metadata {
            partitions: response.first().map_or(0, |count| count.parse().unwrap()),
        },
        ["configs"] => {
            AdminRequest::DescribeConfigs { configs: response.iter().map(config).collect() }
        }
        _ => panic!("no admin request: {request:?}"),
    }
}

/// `12s` in seconds, `3` in lines.
fn span(text: &str) -> u64 {
    match text.strip_suffix('s') {
        Some(seconds) => seconds.parse::<u64>().unwrap() * SECOND,
        None => text.parse::<u64>().unwrap() * LINE_NS,
    }
}

fn number(word: &str, letter: char) -> u32 {
    word.strip_prefix(letter).unwrap().parse().unwrap()
}

fn outcome(word: &str) -> Outcome {
    let error = |code, text: &str| Error { code, text: text.into() };
    match word {
        "ok" => Outcome::Ok,
        "fail" => Outcome::Fail(error(11, "not now")),
        "out-of-range" => Outcome::Fail(error(OUT_OF_RANGE, "OFFSET_OUT_OF_RANGE")),
        "unknown-topic" => Outcome::Fail(error(UNKNOWN_TOPIC_OR_PARTITION.into(), word)),
        "exists" => Outcome::Fail(error(TOPIC_ALREADY_EXISTS.into(), word)),
        "invalid-partitions" => Outcome::Fail(error(INVALID_PARTITIONS.into(), word)),
        "info" => Outcome::Info(error(0, "no answer in 5 s")),
        "abandoned" => Outcome::Info(error(ABANDONED, "the client did not wait")),
        _ => panic!("no outcome: {word}"),
    }
}
