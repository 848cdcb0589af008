//! Rules for who may do what, in a store that brokers share.

use std::sync::Arc;
use std::time::Duration;

use crate::common::{ANYONE, Client, batch, enforce_acls, text};
use crate::faulty_store::FaultyStore;
use crate::rights::{ADMIN, ALICE, EVE, allow, topic};
use crate::shared::{Running, story};
use kafka_protocol::messages::AlterUserScramCredentialsRequest;
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use object_store::memory::InMemory;
use straum::broker::BrokerOptions;
use straum::metadata::acl_binding::Operation;
use tokio::time::sleep;

/// Starts a broker as with `--super-user`.
async fn start(inner: &Arc<InMemory>) -> Running {
    let store = FaultyStore { inner: Arc::clone(inner), ..FaultyStore::default() };
    let options =
        BrokerOptions { super_users: [ADMIN.to_owned()].into(), ..BrokerOptions::default() };
    Running::start_with(store, None, true, None, options).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_begin_to_count_at_all_brokers_and_refuse_nobody_who_has_them_on_the_way() {
    story(async {
        let store = Arc::new(InMemory::new());
        let [a, b, c] = &[start(&store).await, start(&store).await, start(&store).await];
        let mut admin = Client::of(&a.server, ADMIN);
        admin.create("t", 1, &[]).await;
        allow(&mut admin, ALICE, Operation::Write, topic("t")).await;

        let password = ScramCredentialUpsertion::default().with_name(text("admin"));
        let password = password.with_mechanism(1).with_iterations(4_096);
        let password = password.with_salt(vec![1].into()).with_salted_password(vec![7; 32].into());
        let take_over = AlterUserScramCredentialsRequest::default().with_upsertions(vec![password]);
        let refused = Client::of(&b.server, EVE).ask(&take_over, 0).await;
        assert_eq!(refused.results[0].error_code, 31, "{refused:?}");

        enforce_acls(&b.server).await;
        let record = || batch(ANYONE, &[(5, None, "v")]);
        for running in [b, a, c] {
            let mut eve = Client::of(&running.server, EVE);
            loop {
                let produced = Client::of(&running.server, ALICE).produce("t", record()).await;
                assert_eq!(produced.error_code, 0);
                if eve.produce_to_known("t", record()).await.error_code == 29 {
                    break;
                }
                assert!(!std::ptr::eq(running, b), "rules count at once where that was said");
                sleep(Duration::from_millis(20)).await;
            }
        }
    })
    .await;
}
