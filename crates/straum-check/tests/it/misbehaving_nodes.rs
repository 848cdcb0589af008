//! Regression tests with misbehaving nodes that once fooled the runner or the checker. They run on
//! a virtual clock.

use std::cell::Cell;
use std::rc::Rc;

use serde_json::{Value, json};
use straum_check::cluster::simulated::{Node, SimulatedCluster};
use straum_check::fault;
use straum_check::history::Outcome;
use straum_check::run::{RunRecording, Settings, run};
use straum_check::time::{MILLISECOND, Nanos};

use crate::simulation::{check_recording, default_settings, finding_names, set_latency};

/// A node defined by a closure that maps a request's sender and body to outgoing messages.
struct ClosureNode<F>(F);

impl<F: FnMut(&str, &Value) -> Vec<(String, Value)>> Node for ClosureNode<F> {
    fn receive(&mut self, _now: Nanos, line: &[u8], out: &mut Vec<Vec<u8>>) {
        let message: Value = serde_json::from_slice(line).unwrap();
        for (dest, body) in self.0(message["src"].as_str().unwrap(), &message["body"]) {
            out.push(json!({"src": "n0", "dest": dest, "body": body}).to_string().into());
        }
    }

    fn next_timer(&self) -> Option<Nanos> {
        None
    }

    fn on_timer(&mut self, _now: Nanos, _out: &mut Vec<Vec<u8>>) {}
}

fn reply(to: &str, request: &Value, mut body: Value) -> (String, Value) {
    body["in_reply_to"] = request["msg_id"].clone();
    (to.to_owned(), body)
}

fn simulate(
    settings: &Settings,
    new_node: impl FnMut(usize) -> Box<dyn Node> + 'static,
) -> RunRecording {
    run(settings, &mut SimulatedCluster::new(1, new_node), &mut ()).unwrap()
}

/// The node stores only the length of each log, and returns a message's offset as its value.
#[test]
fn node_that_stores_nothing_cannot_guess_messages() {
    let recording = simulate(&default_settings(1), |_| {
        let mut lengths = std::collections::HashMap::<String, u64>::new();
        Box::new(ClosureNode(move |src: &str, request: &Value| {
            let body = match request["type"].as_str().unwrap() {
                "init" => json!({"type": "init_ok"}),
                "send" => {
                    let length = lengths.entry(request["key"].to_string()).or_default();
                    *length += 1;
                    json!({"type": "send_ok", "offset": *length - 1})
                }
                "poll" => {
                    let offsets = request["offsets"].as_object().unwrap().iter();
                    let messages = |(key, from): (&String, &Value)| {
                        let length = lengths.get(&format!("{key:?}")).copied().unwrap_or(0);
                        let pairs: Vec<_> =
                            (from.as_u64().unwrap()..length).map(|o| json!([o, o])).collect();
                        (key.clone(), Value::from(pairs))
                    };
                    let msgs: serde_json::Map<_, _> = offsets.map(messages).collect();
                    json!({"type": "poll_ok", "msgs": msgs})
                }
                "commit_offsets" => json!({"type": "commit_offsets_ok"}),
                _ => json!({"type": "list_committed_offsets_ok", "offsets": {}}),
            };
            vec![reply(src, request, body)]
        }))
    });
    let names = finding_names(&check_recording(&recording));
    assert!(names.contains(&"garbage-read") && names.contains(&"lost-write"), "{names:?}");
}

/// Each incarnation of the node sends one request to the service with the same message id, so it
/// would mistake an older reply for its own.
#[test]
fn reply_to_killed_node_is_not_delivered_after_restart() {
    let mut settings = Settings {
        faults: vec![fault::FaultKind::Kill],
        fault_interval_ns: 100 * MILLISECOND,
        ..default_settings(2)
    };
    set_latency(&mut settings, 150);
    let incarnations = Rc::new(Cell::new(0));
    let replies = Rc::new(Cell::new(0));
    let incarnation_counter = Rc::clone(&incarnations);
    let reply_counter = Rc::clone(&replies);
    simulate(&settings, move |_| {
        incarnation_counter.set(incarnation_counter.get() + 1);
        let incarnation = incarnation_counter.get();
        let reply_counter = Rc::clone(&reply_counter);
        Box::new(ClosureNode(move |src: &str, request: &Value| {
            match request["type"].as_str().unwrap() {
                "init" => {
                    let write = json!({"type": "write", "msg_id": 1, "key": incarnation, "value": incarnation});
                    let read = json!({"type": "read", "msg_id": 1, "key": incarnation});
                    let kv_request = if incarnation % 2 == 0 { write } else { read };
                    let ok = reply(src, request, json!({"type": "init_ok"}));
                    vec![ok, ("lin-kv".to_owned(), kv_request)]
                }
                reply_type if src == "lin-kv" => {
                    assert_eq!(reply_type, if incarnation % 2 == 0 { "write_ok" } else { "error" });
                    reply_counter.set(reply_counter.get() + 1);
                    vec![]
                }
                _ => vec![reply(src, request, json!({"type": "error", "code": 11, "text": ""}))],
            }
        }))
    });
    assert!(incarnations.get() > 10 && replies.get() > 0);
}

/// A client whose request was rejected must still wait before it sends the next one.
#[test]
fn rejected_requests_do_not_raise_request_rate() {
    let settings = default_settings(3);
    let recording = simulate(&settings, |_| {
        Box::new(ClosureNode(|src: &str, request: &Value| {
            let init = request["type"] == "init";
            let rejection = json!({"type": "error", "code": 11, "text": "unavailable"});
            vec![reply(src, request, if init { json!({"type": "init_ok"}) } else { rejection })]
        }))
    });
    let mut operations = recording.history.operations.iter();
    let in_workload = operations.clone().filter(|operation| !operation.is_final).count();
    assert!((700..1_000).contains(&in_workload), "{in_workload} at 100/s in 8 s");
    assert!(operations.any(|operation| matches!(operation.outcome, Outcome::Fail(_))));
    assert!(finding_names(&check_recording(&recording)).contains(&"never-succeeds"));
}
