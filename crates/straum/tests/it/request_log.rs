//! What an operator sees of a request at `--log-level debug`.

use serde_json::Value;
use tempfile::TempDir;

use crate::broker_process::BrokerProcess;
use crate::common::{NON_IDEMPOTENT, batch};

#[tokio::test]
async fn rejected_record_is_logged_with_its_client_and_error_but_not_its_content() {
    let dir = TempDir::new().unwrap();
    let mut broker = BrokerProcess::start_in(dir.path(), &["--log-level", "debug"]);
    let mut client = broker.client().await;
    client.id = "billing";
    client.create_topic("t", 1, &[("cleanup.policy", "compact")]).await;

    client.produce("t", batch(NON_IDEMPOTENT, &[(1, None, "confidential")])).await;

    broker.wait_for_log("[INVALID_RECORD]");
    let log = broker.stop().log;
    let line = log.lines().find(|line| line.contains("[INVALID_RECORD]")).unwrap();
    let event: Value = serde_json::from_str(line).unwrap();
    assert_eq!(event["span"]["client_id"], "billing", "{line}");
    assert_eq!(event["span"]["api"], "Produce", "{line}");
    assert_eq!(event["span"]["version"], 9, "{line}");
    assert_eq!(event["spans"][1]["host"], "127.0.0.1", "{line}");
    assert!(event["fields"]["duration_ms"].as_str().unwrap().parse::<f64>().is_ok(), "{line}");
    let rejection = log.lines().find(|line| line.contains("record batch rejected")).unwrap();
    assert!(
        rejection.contains(r#""topic":"t""#) && rejection.contains("without a key"),
        "{rejection}"
    );
    assert!(!log.contains("confidential"), "{log}");
}
