//! Parser for the history notation of `docs/checker/anomalies.md`.

use std::collections::BTreeMap;

use straum_check::history::share::{Delivery, RetryBackoff, ShareAction};
use straum_check::history::{
    ABANDONED, Action, AdminRequest, Fault, History, INVALID_PARTITIONS, KeyId, KeyedRecord,
    Message, OUT_OF_RANGE, Offset, Operation, OperationError, Outcome, ProtocolRule,
    ProtocolViolation, TOPIC_ALREADY_EXISTS, UNKNOWN_TOPIC_OR_PARTITION,
};
use straum_check::time::SECOND;

/// The time between two consecutive operations.
const OPERATION_INTERVAL_NS: u64 = 10;

pub(crate) fn parse(text: &str) -> (History, Option<f64>) {
    let mut parser = HistoryParser::default();
    parser.history.finished = true;
    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        parser.parse_line(line);
    }
    (parser.history, parser.availability)
}

#[derive(Default)]
struct HistoryParser {
    history: History,
    availability: Option<f64>,
    /// The time added by `later` lines.
    skipped_ns: u64,
    keys: BTreeMap<String, KeyId>,
}

impl HistoryParser {
    fn parse_line(&mut self, line: &str) {
        let words: Vec<_> = line.split_whitespace().collect();
        match words[..] {
            ["unfinished"] => self.history.finished = false,
            ["demand", "availability", fraction] => {
                self.availability = Some(fraction.parse().unwrap());
            }
            [time, "later"] => self.skipped_ns += parse_duration(time),
            ["fault", "for", time] => self.add_fault(time, None),
            ["fault", "of", group, "for", time] => self.add_fault(time, Some(parse_id(group, 'g'))),
            [node, "breaks", rule] => self.add_violation(node, rule),
            ["last", "committed", client, ..] => {
                self.add_operation((true, true), client, &words[3..]);
            }
            ["last", client, ..] => self.add_operation((true, false), client, &words[2..]),
            ["committed", client, ..] => self.add_operation((false, true), client, &words[2..]),
            [client, ..] => self.add_operation((false, false), client, &words[1..]),
            [] => unreachable!("blank lines are filtered out"),
        }
    }

    fn now(&self) -> u64 {
        self.history.operations.len() as u64 * OPERATION_INTERVAL_NS + self.skipped_ns
    }

    fn add_fault(&mut self, time: &str, group: Option<u32>) {
        let from_ns = self.now();
        let until_ns = Some(from_ns + parse_duration(time));
        let kind = "kill".into();
        let detail = "n0".into();
        self.history.faults.push(Fault { kind, detail, from_ns, until_ns, group });
    }

    fn add_violation(&mut self, node: &str, rule: &str) {
        let rule: ProtocolRule = serde_json::from_value(rule.into()).unwrap();
        self.history.violations.push(ProtocolViolation {
            at_ns: 7,
            node: parse_id(node, 'n'),
            line_number: 3,
            rule,
            text: "invalid line".into(),
            line: "oops".into(),
        });
    }

    fn add_operation(
        &mut self,
        (is_final, read_committed): (bool, bool),
        client: &str,
        words: &[&str],
    ) {
        let (words, extra_ns) = match words {
            [words @ .., more] if more.starts_with('+') => (words, parse_duration(&more[1..])),
            _ => (words, 0),
        };
        let (client, member) = client.split_once('/').unwrap_or((client, ""));
        let (group, generation) = member.split_once(':').unwrap_or((member, ""));
        let (process, node) = client.split_once('@').unwrap();
        let arrow = words.iter().position(|word| *word == "->").unwrap_or(words.len());
        let request = &words[..arrow];
        let reply = words.get(arrow + 1..).unwrap_or(&["ok"]);
        let invoked_ns = self.now();
        let (request, sequence) = match request {
            [request @ .., sequence] if sequence.starts_with('#') => (request, &sequence[1..]),
            _ => (request, ""),
        };
        let (request, transaction) = match request {
            [request @ .., "in", transaction] => (request, Some(parse_id(transaction, 't'))),
            _ => (request, None),
        };
        let (request, copy_of) = match request {
            [request @ .., "copies", value] => (request, value.parse().ok()),
            _ => (request, None),
        };
        let action = self.parse_action(request, &reply[1..]);
        self.history.operations.push(Operation {
            process: parse_id(process, 'p'),
            node: parse_id(node, 'n'),
            group: (!group.is_empty()).then(|| parse_id(group, 'g')),
            generation: generation.trim_start_matches('e').parse().ok(),
            uses_member_epoch: generation.starts_with('e'),
            sequence: sequence.parse().ok(),
            transaction,
            copy_of,
            read_committed,
            is_final,
            invoked_ns,
            completed_ns: invoked_ns + extra_ns + OPERATION_INTERVAL_NS / 2,
            outcome: parse_outcome(reply[0]),
            action,
        });
    }

    fn parse_action(&mut self, request: &[&str], response: &[&str]) -> Action {
        match request {
            ["send", key, value, record @ ..] => Action::Send {
                key: self.intern_key(key),
                value: value.parse().unwrap(),
                offset: response.first().map(|offset| offset.parse().unwrap()),
                record: match record {
                    [] => None,
                    [verb, key] => {
                        let tombstone = *verb == "deletes";
                        Some(KeyedRecord { key: key.parse().unwrap(), tombstone })
                    }
                    _ => panic!("invalid record: {record:?}"),
                },
            },
            ["delete", name] => {
                let keys = vec![self.intern_key(name)];
                // A later log with this name is a different log.
                let deleted = self.keys.remove(*name).unwrap();
                self.keys.insert(format!("-{name}"), deleted);
                Action::Delete { keys }
            }
            ["end", result] => Action::EndTransaction { commits: *result == "commits" },
            ["poll", from @ ..] => Action::Poll {
                from: self.parse_offsets(from),
                messages: self.parse_messages(response),
            },
            ["commit", offsets @ ..] => Action::Commit { offsets: self.parse_offsets(offsets) },
            ["assign", keys @ .., "from", "beginning"] => self.parse_assign(keys, true, &[]),
            ["assign", keys @ ..] => self.parse_assign(keys, false, response),
            ["latest", keys @ ..] => Action::ListEndOffsets {
                keys: keys.iter().map(|key| self.intern_key(key)).collect(),
                ends: self.parse_offsets(response),
            },
            ["topic", topic, request @ ..] => Action::Admin {
                topic: (*topic).into(),
                request: parse_admin_request(request, response),
            },
            ["zombie", kind] => Action::ZombieCommit {
                transactional: *kind == "txn-commit",
                took_effect: response == ["took-effect"],
            },
            ["acquire"] => Action::Share(ShareAction::Acquire(self.parse_deliveries(response))),
            ["dead-letters"] => {
                Action::Share(ShareAction::DeadLetters(self.parse_deliveries(response)))
            }
            ["backoff", key, initial, max] => {
                let backoff = RetryBackoff {
                    initial_ns: parse_duration(initial),
                    max_ns: parse_duration(max),
                };
                Action::Share(ShareAction::Backoff { key: self.intern_key(key), backoff })
            }
            ["lag"] => Action::Share(ShareAction::Lag(self.parse_offsets(response))),
            [kind @ ("accept" | "release" | "reject" | "renew" | "gap"), offset] => {
                let (key, offset) = self.parse_offsets(&[offset])[0];
                let offsets = vec![(offset, serde_json::from_value((*kind).into()).unwrap())];
                Action::Share(ShareAction::Acknowledge { key, offsets })
            }
            ["crash"] => Action::Crash,
            _ => panic!("unknown operation: {request:?}"),
        }
    }

    fn parse_assign(&mut self, keys: &[&str], from_beginning: bool, response: &[&str]) -> Action {
        let keys: Vec<_> = keys.iter().map(|key| self.intern_key(key)).collect();
        let committed = self.parse_offsets(response);
        let committed_by_key: BTreeMap<_, _> = committed.iter().copied().collect();
        let positions =
            keys.iter().map(|key| (*key, committed_by_key.get(key).map_or(0, |offset| offset + 1)));
        let positions = positions.collect();
        Action::Assign { keys, from_beginning, committed, positions }
    }

    /// Parses offsets such as `k:0 l:3`.
    fn parse_offsets(&mut self, words: &[&str]) -> Vec<(KeyId, Offset)> {
        let pairs = words.iter().map(|word| word.split_once(':').unwrap());
        pairs.map(|(key, offset)| (self.intern_key(key), offset.parse().unwrap())).collect()
    }

    /// Parses messages such as `k 0=5 1=6 l 3=9`.
    fn parse_messages(&mut self, words: &[&str]) -> Vec<(KeyId, Vec<(Offset, Message)>)> {
        let mut messages: Vec<(KeyId, Vec<_>)> = Vec::new();
        for word in words {
            if let Some((offset, text)) = word.split_once('=') {
                let value = text.parse().map(Message::Value);
                let message = value.unwrap_or_else(|_| Message::Foreign((*text).into()));
                messages.last_mut().unwrap().1.push((offset.parse().unwrap(), message));
            } else {
                messages.push((self.intern_key(word), Vec::new()));
            }
        }
        messages
    }

    /// Parses deliveries such as `k:0=5x1`.
    fn parse_deliveries(&mut self, words: &[&str]) -> Vec<Delivery> {
        let parse = |word: &&str| {
            let (position, rest) = word.split_once('=').unwrap();
            let (value, count) = rest.split_once('x').unwrap();
            let (key, offset) = self.parse_offsets(&[position])[0];
            let message = Message::Value(value.parse().unwrap());
            Delivery { key, offset, count: count.parse().unwrap(), message }
        };
        words.iter().map(parse).collect()
    }

    fn intern_key(&mut self, name: &str) -> KeyId {
        let names = &mut self.history.keys;
        *self.keys.entry(name.into()).or_insert_with(|| {
            names.push(name.into());
            KeyId::try_from(names.len()).unwrap() - 1
        })
    }
}

fn parse_admin_request(request: &[&str], response: &[&str]) -> AdminRequest {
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
        _ => panic!("unknown admin request: {request:?}"),
    }
}

/// Parses a duration: `12s` is in seconds, and `3` is in operations.
fn parse_duration(text: &str) -> u64 {
    match text.strip_suffix('s') {
        Some(seconds) => seconds.parse::<u64>().unwrap() * SECOND,
        None => text.parse::<u64>().unwrap() * OPERATION_INTERVAL_NS,
    }
}

fn parse_id(word: &str, prefix: char) -> u32 {
    word.strip_prefix(prefix).unwrap().parse().unwrap()
}

fn parse_outcome(word: &str) -> Outcome {
    let error = |code, text: &str| OperationError { code, text: text.into() };
    match word {
        "ok" => Outcome::Ok,
        "fail" => Outcome::Fail(error(11, "temporarily unavailable")),
        "out-of-range" => Outcome::Fail(error(OUT_OF_RANGE, "OFFSET_OUT_OF_RANGE")),
        "unknown-topic" => Outcome::Fail(error(UNKNOWN_TOPIC_OR_PARTITION.into(), word)),
        "exists" => Outcome::Fail(error(TOPIC_ALREADY_EXISTS.into(), word)),
        "invalid-partitions" => Outcome::Fail(error(INVALID_PARTITIONS.into(), word)),
        "info" => Outcome::Info(error(0, "timed out after 5 s")),
        "abandoned" => Outcome::Info(error(ABANDONED, "the client did not wait")),
        _ => panic!("unknown outcome: {word}"),
    }
}
