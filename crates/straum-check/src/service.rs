//! Maelstrom's services: three key-value stores and a timestamp oracle. Source: Maelstrom's
//! `doc/services.md`.

mod eventual;
mod json;
mod linearizable;
mod request;
mod sequential;

use std::mem;

use crate::fault::ServiceFault;
use crate::network::{Address, Envelope, Service};

use eventual::LastWriteWinsStore;
use linearizable::LinearizableStore;
use request::{CRASH, ServiceError, ServiceReply, ServiceRequest, TEMPORARILY_UNAVAILABLE};
use sequential::SequentialStore;

/// The services of a run. Replies are deterministic for a given seed and sequence of requests.
#[derive(Debug)]
pub(crate) struct Services {
    lin_kv: LinearizableStore,
    seq_kv: SequentialStore,
    lww_kv: LastWriteWinsStore,
    /// The next timestamp that `lin-tso` returns.
    next_timestamp: u64,
    /// The active fault.
    fault: Option<ServiceFault>,
    /// The requests received while the services were stalled.
    stalled: Vec<Envelope>,
}

impl Services {
    /// Creates empty services. Timestamps start at 0.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            lin_kv: LinearizableStore::default(),
            seq_kv: SequentialStore::new(seed),
            lww_kv: LastWriteWinsStore::new(seed.wrapping_add(1)),
            next_timestamp: 0,
            fault: None,
            stalled: Vec::new(),
        }
    }

    /// Handles a message to a service, subject to the active fault, and returns the reply, if any.
    pub(crate) fn handle_message(
        &mut self,
        service: Service,
        envelope: Envelope,
    ) -> Option<Envelope> {
        let Envelope { src, dest, body, incarnation } = &envelope;
        let reply = match self.fault {
            None => self.handle_request(service, *src, body),
            Some(ServiceFault::Silent) => None,
            Some(ServiceFault::Stalled) => {
                self.stalled.push(envelope);
                return None;
            }
            Some(ServiceFault::Unavailable) => {
                error_reply(body, TEMPORARILY_UNAVAILABLE, "temporarily unavailable")
            }
            Some(ServiceFault::Indefinite) => {
                self.handle_request(service, *src, body);
                error_reply(body, CRASH, "crashed")
            }
        };
        Some(Envelope { src: *dest, dest: *src, body: reply?.into(), incarnation: *incarnation })
    }

    pub(crate) fn inject_fault(&mut self, fault: ServiceFault) {
        self.fault = Some(fault);
    }

    /// Heals the fault and returns the stalled requests.
    pub(crate) fn heal_fault(&mut self) -> Vec<Envelope> {
        self.fault = None;
        mem::take(&mut self.stalled)
    }

    /// Executes a request and returns the body of the reply.
    ///
    /// Returns `None` if the request has no integer `msg_id` to reply to. The request is still
    /// executed.
    fn handle_request(&mut self, service: Service, src: Address, body: &str) -> Option<String> {
        let reply = request::parse(body)
            .and_then(|request| self.execute(service, src, request))
            .unwrap_or_else(ServiceReply::Error);
        request::parse_msg_id(body).map(|msg_id| reply.to_body(msg_id))
    }

    fn execute(
        &mut self,
        service: Service,
        src: Address,
        request: ServiceRequest,
    ) -> Result<ServiceReply, ServiceError> {
        match (service, request) {
            (Service::LinKv, ServiceRequest::KeyValue { key, operation }) => {
                Ok(self.lin_kv.apply(key, &operation))
            }
            (Service::SeqKv, ServiceRequest::KeyValue { key, operation }) => {
                Ok(self.seq_kv.apply(src, key, &operation))
            }
            (Service::LwwKv, ServiceRequest::KeyValue { key, operation }) => {
                Ok(self.lww_kv.apply(key, &operation))
            }
            (Service::LinTso, ServiceRequest::Timestamp) => Ok(self.issue_timestamp()),
            (service, _) => Err(ServiceError::not_supported(service)),
        }
    }

    fn issue_timestamp(&mut self) -> ServiceReply {
        self.next_timestamp += 1;
        ServiceReply::Timestamp(self.next_timestamp - 1)
    }
}

/// Builds an error reply without executing the request.
fn error_reply(body: &str, code: u32, text: &str) -> Option<String> {
    request::parse_msg_id(body)
        .map(|msg_id| ServiceReply::Error(ServiceError::new(code, text)).to_body(msg_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    const N0: Address = Address::Node(0);
    const KEY_VALUE_SERVICES: [Service; 3] = [Service::LinKv, Service::SeqKv, Service::LwwKv];

    fn respond(services: &mut Services, service: Service, body: &str) -> String {
        services.handle_request(service, N0, body).unwrap()
    }

    /// Sends each request to a key-value store and asserts the expected reply.
    fn assert_replies(service: Service, exchanges: &[(&str, &str)]) {
        let mut services = Services::new(1);
        for (request, reply) in exchanges {
            let request = format!("{{\"msg_id\":9,{request}}}");
            let reply = format!("{{{reply},\"in_reply_to\":9}}");
            assert_eq!(respond(&mut services, service, &request), reply, "{request}");
        }
    }

    const MISSING: &str = r#""type":"error","code":20,"text":"key does not exist""#;

    #[test]
    fn client_reads_its_own_writes() {
        for service in [Service::LinKv, Service::SeqKv] {
            assert_replies(
                service,
                &[
                    (r#""type":"read","key":"x""#, MISSING),
                    (r#""type":"write","key":"x","value":[1, null]"#, r#""type":"write_ok""#),
                    (r#""type":"read","key":"x""#, r#""type":"read_ok","value":[1, null]"#),
                    (r#""type":"write","key":"x","value":null"#, r#""type":"write_ok""#),
                    (r#""type":"read","key":"x""#, r#""type":"read_ok","value":null"#),
                ],
            );
        }
    }

    #[test]
    fn cas_requires_matching_current_value() {
        assert_replies(
            Service::LinKv,
            &[
                (r#""type":"cas","key":"x","from":1,"to":2"#, MISSING),
                (
                    r#""type":"cas","key":"x","from":1,"to":2,"create_if_not_exists":true"#,
                    r#""type":"cas_ok""#,
                ),
                (
                    r#""type":"cas","key":"x","from":1,"to":{"a":1,"b":"é"}"#,
                    r#""type":"error","code":22,"text":"current value 2 is not 1""#,
                ),
                (r#""type":"cas","key":"x","from":2,"to":{"a":1,"b":"é"}"#, r#""type":"cas_ok""#),
                (
                    r#""type":"cas","key":"x","from":{ "b":"\u00e9", "a":1 },"to":4"#,
                    r#""type":"cas_ok""#,
                ),
                (r#""type":"read","key":"x""#, r#""type":"read_ok","value":4"#),
            ],
        );
    }

    #[test]
    fn keys_are_compared_as_json_values() {
        let written = r#""type":"write_ok""#;
        assert_replies(
            Service::LinKv,
            &[
                (r#""type":"write","key":1,"value":"number""#, written),
                (r#""type":"write","key":"1","value":"string""#, written),
                (r#""type":"write","key":{"a":1,"b":[]},"value":"object""#, written),
                (r#""type":"read","key":1"#, r#""type":"read_ok","value":"number""#),
                (r#""type":"read","key":"\u0031""#, r#""type":"read_ok","value":"string""#),
                (r#""type":"read","key":{ "b":[ ],"a":1}"#, r#""type":"read_ok","value":"object""#),
                (r#""type":"read","key":null"#, MISSING),
            ],
        );
    }

    #[test]
    fn timestamps_increase_monotonically() {
        let mut services = Services::new(1);
        for timestamp in 0..3 {
            let reply = respond(&mut services, Service::LinTso, r#"{"type":"ts","msg_id":-1}"#);
            assert_eq!(
                reply,
                format!("{{\"type\":\"ts_ok\",\"ts\":{timestamp},\"in_reply_to\":-1}}")
            );
        }
    }

    #[test]
    fn invalid_request_is_rejected_with_matching_error_code() {
        let mut services = Services::new(1);
        for (service, request, code) in [
            (Service::LinKv, r#""type":"delete","key":1"#, 10),
            (Service::LinKv, r#""type":"ts""#, 10),
            (Service::LinTso, r#""type":"read","key":1"#, 10),
            (Service::LinKv, r#""key":1"#, 12),
            (Service::LinKv, r#""type":7,"key":1"#, 12),
            (Service::LinKv, r#""type":"read""#, 12),
            (Service::LinKv, r#""type":"read","key":1,"key":2"#, 12),
            (Service::LinKv, r#""type":"write","key":1"#, 12),
            (Service::LinKv, r#""type":"cas","key":1,"from":1"#, 12),
            (
                Service::LinKv,
                r#""type":"cas","key":1,"from":1,"to":2,"create_if_not_exists":"yes""#,
                12,
            ),
        ] {
            let reply = respond(&mut services, service, &format!("{{{request},\"msg_id\":1}}"));
            assert!(reply.contains(&format!("\"code\":{code},")), "{request}: {reply}");
        }
    }

    #[test]
    fn request_without_msg_id_is_executed_without_reply() {
        for id in ["", r#""msg_id":"a","#, r#""msg_id":1.5,"#] {
            let mut services = Services::new(1);
            let write = format!(r#"{{{id}"type":"write","key":"x","value":1}}"#);
            assert_eq!(services.handle_request(Service::LinKv, N0, &write), None);
            let read = r#"{"type":"read","key":"x","msg_id":1}"#;
            assert!(respond(&mut services, Service::LinKv, read).contains("\"value\":1"));
        }
    }

    #[test]
    fn replies_are_determined_by_seed() {
        let run = |seed| {
            let mut services = Services::new(seed);
            let mut replies = Vec::new();
            for round in 0..200 {
                let src = Address::Node(round % 3);
                let body = format!(r#"{{"type":"read","key":{},"msg_id":1}}"#, round % 2);
                replies.extend(
                    KEY_VALUE_SERVICES.map(|service| services.handle_request(service, src, &body)),
                );
                let body =
                    format!(r#"{{"type":"write","key":{},"value":{round},"msg_id":1}}"#, round % 2);
                replies.extend(
                    KEY_VALUE_SERVICES.map(|service| services.handle_request(service, N0, &body)),
                );
            }
            replies
        };
        assert_eq!(run(3), run(3));
        assert_ne!(run(3), run(4));
    }
}
