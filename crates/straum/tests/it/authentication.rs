//! Tests of SASL authentication, SCRAM user management, and limits on unauthenticated connections.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kafka_protocol::error::ResponseError::{
    ClusterAuthorizationFailed, IllegalSaslState, SaslAuthenticationFailed,
    UnsupportedSaslMechanism,
};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::describe_user_scram_credentials_request::UserName;
use kafka_protocol::messages::describe_user_scram_credentials_response::DescribeUserScramCredentialsResult;
use kafka_protocol::messages::{
    ApiVersionsRequest, CreateTopicsRequest, DescribeUserScramCredentialsRequest, FetchRequest,
    MetadataRequest, SaslAuthenticateResponse,
};
use straum_broker::api::server::ServerState;
use straum_broker::broker::WriteError;
use straum_broker::metadata::credentials::{self, encode_credential};
use straum_broker::metadata::registers::{USERS_IMPORTED, delete_register, set_register};
use straum_engine::WriteBatch;
use straum_protocol::scram::{ScramCredential, ScramMechanism};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::clustered::{ClusteredBroker, run_scenario};
use crate::common::{
    Client, NON_IDEMPOTENT, alter_credentials_request, batch, encode_frame, in_memory_server,
    produce_request, sasl_authenticate_request, sasl_handshake_request, server_with_super_user,
    str_bytes, topic_name,
};

/// Starts a broker with the user `alice`, whose password is `secret ` (with a trailing space).
async fn server_with_alice() -> Arc<ServerState> {
    let server = in_memory_server();
    assert!(create_alice(&server).await);
    server
}

/// Creates `alice` as the cluster's initial user. Returns `false` if initial users already exist.
pub(crate) async fn create_alice(server: &ServerState) -> bool {
    let mut batch = WriteBatch::from(set_register(USERS_IMPORTED, b""));
    batch.require_version(USERS_IMPORTED, 0);
    for mechanism in ScramMechanism::ALL {
        let credential = ScramCredential::from_password(mechanism, b"secret ").unwrap();
        batch.push(&set_register(
            &credentials::register_name(mechanism, "alice"),
            &encode_credential(&credential),
        ));
    }
    match server.broker.propose(batch).await {
        Err(WriteError::Conflict) => false,
        result => !result.unwrap().is_empty(),
    }
}

/// The client side of SCRAM. `nonce_prefix` is prepended to the nonce in the final message.
pub(crate) struct ScramClient<'a> {
    pub(crate) mechanism: ScramMechanism,
    pub(crate) user: &'a str,
    pub(crate) password: &'a str,
    pub(crate) nonce_prefix: &'a str,
}

pub(crate) const ALICE: ScramClient<'_> = ScramClient {
    mechanism: ScramMechanism::Sha256,
    user: "alice",
    password: "secret ",
    nonce_prefix: "",
};

impl ScramClient<'_> {
    fn client_first_message(&self) -> String {
        format!("n,,n={},r=abc", self.user)
    }

    fn client_final_message(&self, server_first: &[u8]) -> String {
        let server_first = str::from_utf8(server_first).unwrap();
        let [nonce, salt, iterations] =
            server_first.splitn(3, ',').map(|field| &field[2..]).collect::<Vec<_>>()[..]
        else {
            panic!("{server_first}")
        };
        let signed = format!("c=biws,r={}{nonce}", self.nonce_prefix);
        let auth_message = format!("{},{server_first},{signed}", &self.client_first_message()[3..]);
        let salt = (&STANDARD.decode(salt).unwrap()[..], iterations.parse().unwrap());
        let proof = ScramCredential::prove(
            self.mechanism,
            self.password.as_bytes(),
            salt,
            auth_message.as_bytes(),
        );
        format!("{signed},p={}", STANDARD.encode(proof.client_proof))
    }

    /// Runs the SCRAM exchange and returns the final response.
    pub(crate) async fn authenticate(&self, client: &mut Client) -> SaslAuthenticateResponse {
        let negotiated = client.sasl_handshake(self.mechanism.name()).await;
        assert_eq!(negotiated.error_code, 0, "{negotiated:?}");
        let response = client.sasl_authenticate(self.client_first_message()).await;
        assert_eq!(response.error_code, 0, "{response:?}");
        client.sasl_authenticate(self.client_final_message(&response.auth_bytes)).await
    }
}

/// Returns the salt and iteration count that the broker reports for a user.
async fn reported_salt(server: &Arc<ServerState>, user: &str) -> String {
    let mut client = Client::unauthenticated(server);
    client.sasl_handshake("SCRAM-SHA-256").await;
    let first = ScramClient { user, ..ALICE }.client_first_message();
    let response = client.sasl_authenticate(first).await.auth_bytes;
    let response = String::from_utf8(response.to_vec()).unwrap();
    response.split_once(",s=").unwrap().1.to_owned()
}

#[tokio::test]
async fn each_scram_mechanism_authenticates() {
    let server = server_with_alice().await;
    for mechanism in ScramMechanism::ALL {
        let mut client = Client::unauthenticated(&server);
        client.call(&ApiVersionsRequest::default(), 3).await;
        let response = ScramClient { mechanism, ..ALICE }.authenticate(&mut client).await;
        assert_eq!((response.error_code, response.session_lifetime_ms), (0, 0));
        assert!(response.auth_bytes.starts_with(b"v="));
        assert!(client.can_send_requests().await);
        let second_handshake = client.sasl_handshake(mechanism.name()).await;
        assert_eq!(second_handshake.error_code, IllegalSaslState.code());
        assert!(client.can_send_requests().await);
    }
}

/// librdkafka before 2.6.1, which Debian still ships, repeats its nonce.
#[tokio::test]
async fn repeated_client_nonce_is_accepted_and_wrong_nonce_is_rejected() {
    let server = server_with_alice().await;
    for (nonce_prefix, error) in [("abc", 0), ("abd", 58), ("abcabc", 58)] {
        let mut client = Client::unauthenticated(&server);
        let response = ScramClient { nonce_prefix, ..ALICE }.authenticate(&mut client).await;
        assert_eq!(response.error_code, error, "{nonce_prefix}");
    }
}

#[tokio::test]
async fn unknown_user_is_indistinguishable_from_wrong_password() {
    let server = server_with_alice().await;
    let mut responses = Vec::new();
    for (user, password) in [("alice", "secret"), ("nobody", "secret "), ("nobody", "")] {
        let mut client = Client::unauthenticated(&server);
        responses.push(ScramClient { user, password, ..ALICE }.authenticate(&mut client).await);
        assert!(client.receive().await.is_none(), "the connection should be closed");
    }
    assert_eq!(responses[0].error_code, SaslAuthenticationFailed.code());
    assert!(responses.iter().all(|response| *response == responses[0]), "{responses:?}");

    let mut salts = Vec::new();
    for user in ["nobody", "nobody", "alice", "somebody"] {
        salts.push(reported_salt(&server, user).await);
    }
    assert_eq!(salts[0], salts[1]);
    assert!(salts[0].len().abs_diff(salts[2].len()) <= 4, "{salts:?}");
    assert_ne!(salts[0], salts[3]);
}

#[tokio::test]
async fn unsupported_mechanism_returns_supported_mechanisms() {
    let mut client = Client::unauthenticated(&in_memory_server());
    let response = client.sasl_handshake("GSSAPI").await;
    assert_eq!(response.error_code, UnsupportedSaslMechanism.code());
    assert_eq!(response.mechanisms[..2], ["SCRAM-SHA-256", "SCRAM-SHA-512"].map(str_bytes));
    assert!(client.receive().await.is_none());
}

#[tokio::test]
async fn handshake_v0_is_followed_by_raw_sasl_tokens() {
    let server = server_with_alice().await;
    let framed = |token: &str| {
        let length = i32::try_from(token.len()).unwrap().to_be_bytes();
        [&length[..], token.as_bytes()].concat()
    };
    for (password, is_correct) in [("secret ", true), ("secret", false)] {
        let alice = ScramClient { password, ..ALICE };
        let mut client = Client::unauthenticated(&server);
        client.at_version(0).sasl_handshake("SCRAM-SHA-256").await;
        client.send(&framed(&alice.client_first_message())).await;
        let response = client.receive().await.unwrap();
        client.send(&framed(&alice.client_final_message(&response))).await;
        let response = client.receive().await;
        assert_eq!(response.is_some_and(|response| response.starts_with(b"v=")), is_correct);
        assert_eq!(client.can_send_requests().await, is_correct);
    }
}

#[tokio::test]
async fn unauthenticated_connection_is_closed_on_any_other_request() {
    let server = server_with_alice().await;
    let request = produce_request("t", vec![(0, batch(NON_IDEMPOTENT, &[(1, None, "v")]))]);
    let after_handshake = encode_frame(&sasl_handshake_request("SCRAM-SHA-256"), 1, 1);
    let after_client_first = [
        &after_handshake[..],
        &encode_frame(&sasl_authenticate_request(ALICE.client_first_message()), 1, 2),
    ]
    .concat();
    for (response_count, preamble) in
        [(0, &[][..]), (1, &after_handshake), (2, &after_client_first)]
    {
        let mut client = Client::unauthenticated(&server);
        client.send(&[preamble, &encode_frame(&request, 9, 3)].concat()).await;
        for _ in 0..response_count {
            assert!(client.receive().await.is_some());
        }
        assert!(client.receive().await.is_none());
    }
    let long = encode_frame(&sasl_handshake_request(&"x".repeat(32_000)), 1, 1);
    let huge = i32::MAX.to_be_bytes();
    for sent in [
        &long.repeat(3)[..],
        &huge,
        &[0xFF; 8],
        &encode_frame(&sasl_authenticate_request("n,,"), 1, 1),
    ] {
        let mut client = Client::unauthenticated(&server);
        client.send_ignoring_errors(sent).await;
        while client.receive().await.is_some() {}
    }
    let topics = Client::new(&server).call(&MetadataRequest::default().with_topics(None), 9).await;
    assert!(topics.topics.is_empty());
}

#[tokio::test(start_paused = true)]
async fn trickling_bytes_does_not_extend_authentication_timeout() {
    let mut client = Client::unauthenticated(&in_memory_server());
    let started = tokio::time::Instant::now();
    client.send(&[0, 0, 0, 100]).await;
    let sending = async {
        loop {
            sleep(Duration::from_secs(1)).await;
            client.send_ignoring_errors(b"a").await;
            if timeout(Duration::ZERO, client.receive()).await.is_ok() {
                break;
            }
        }
    };
    sending.await;
    assert_eq!(started.elapsed().as_secs(), 11);
}

#[tokio::test]
async fn unread_responses_do_not_extend_authentication_timeout() {
    let mut client = Client::unauthenticated_with_timeout(&in_memory_server(), 200);
    let requests = encode_frame(&ApiVersionsRequest::default(), 0, 1).repeat(100);
    timeout(Duration::from_secs(30), client.flood(&requests)).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn scram_credential_apis_match_kafka_error_codes() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let valid =
        alter_credentials_request(&[("alice", 2)], &[("bob", 1, 4_096), ("eve", 2, 16_384)]);
    assert_eq!(admin.alter_credentials(&valid).await, [0, 0, 0]);
    let invalid = alter_credentials_request(
        &[("alice", 2), ("bob", 1), ("", 1)],
        &[("bob", 2, 4_096), ("x", 1, 4_095), ("y", 1, 16_385), ("z", 3, 4_096)],
    );
    assert_eq!(admin.alter_credentials(&invalid).await, [91, 92, 93, 93, 93, 33]);
    let invalid_first =
        alter_credentials_request(&[("", 1), ("z", 3)], &[("", 1, 4_096), ("z", 1, 4_096)]);
    assert_eq!(admin.alter_credentials(&invalid_first).await, [93, 33]);
    for (salted_password, expected) in [("", 93), ("any length", 0)] {
        let mut request = alter_credentials_request(&[], &[("bob", 1, 4_096)]);
        request.upsertions[0].salted_password = salted_password.into();
        assert_eq!(admin.alter_credentials(&request).await, [expected]);
    }
    let mut large =
        alter_credentials_request(&[], &["1", "2", "3", "4", "5"].map(|user| (user, 1, 4_096)));
    large.upsertions.iter_mut().for_each(|user| user.salt = vec![0; 900_000].into());
    assert_eq!(admin.alter_credentials(&large).await, [10; 5]);

    let request = DescribeUserScramCredentialsRequest::default();
    let all = admin.call(&request.clone().with_users(None), 0).await;
    let infos = |user: &DescribeUserScramCredentialsResult| {
        let infos = user.credential_infos.iter().map(|info| (info.mechanism, info.iterations));
        (user.user.to_string(), user.error_code, infos.collect::<Vec<_>>())
    };
    let expected = [("alice", (1, 4_096)), ("bob", (1, 4_096)), ("eve", (2, 16_384))];
    let expected = expected.map(|(name, info)| (name.to_owned(), 0, vec![info]));
    assert_eq!(all.results.iter().map(infos).collect::<Vec<_>>(), expected);
    let users =
        ["bob", "mallory", "bob"].map(|name| UserName::default().with_name(str_bytes(name)));
    let selected = admin.call(&request.with_users(Some(users.into())), 0).await;
    assert_eq!(selected.results.iter().map(|user| user.error_code).collect::<Vec<_>>(), [92, 91]);
}

/// Otherwise any user could impersonate any other, including the admin, before ACLs are enforced.
#[tokio::test]
async fn altering_users_requires_super_user_or_anonymous_if_none_is_configured() {
    let server = in_memory_server();
    let alice = alter_credentials_request(&[], &[("alice", 1, 4_096)]);
    let mut bob = Client::authenticated_as(&server, "User:bob");
    assert_eq!(bob.alter_credentials(&alice).await, [ClusterAuthorizationFailed.code()]);
    assert_eq!(Client::new(&server).alter_credentials(&alice).await, [0]);
    let server = server_with_super_user("User:admin", false);
    let change = alter_credentials_request(&[], &[("admin", 1, 4_096)]);
    let denied = ClusterAuthorizationFailed.code();
    assert_eq!(Client::new(&server).alter_credentials(&change).await, [denied]);
    assert_eq!(
        Client::authenticated_as(&server, "User:admin").alter_credentials(&change).await,
        [0]
    );
}

#[tokio::test]
async fn replaced_password_does_not_complete_an_earlier_exchange() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let mut client = Client::unauthenticated(&server);
    client.sasl_handshake(ALICE.mechanism.name()).await;
    let first = client.sasl_authenticate(ALICE.client_first_message()).await;
    let change = alter_credentials_request(&[], &[("alice", 1, 4_096)]);
    assert_eq!(admin.alter_credentials(&change).await, [0]);
    let proof = sasl_authenticate_request(ALICE.client_final_message(&first.auth_bytes));
    assert_eq!(client.call(&proof, 1).await.error_code, SaslAuthenticationFailed.code());
}

#[tokio::test]
async fn deleting_user_disconnects_but_changing_password_does_not() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let mut client = Client::unauthenticated(&server);
    ALICE.authenticate(&mut client).await;
    let changes = [
        alter_credentials_request(&[], &[("alice", 1, 4_096)]),
        alter_credentials_request(&[("alice", 1)], &[]),
    ];
    for change in changes {
        assert_eq!(admin.alter_credentials(&change).await, [0]);
        assert!(client.can_send_requests().await);
    }
    let mut late = Client::unauthenticated(&server);
    assert_eq!(ALICE.authenticate(&mut late).await.error_code, SaslAuthenticationFailed.code());
    assert_eq!(
        admin.alter_credentials(&alter_credentials_request(&[("alice", 2)], &[])).await,
        [0]
    );
    assert!(client.receive().await.is_none());
}

#[tokio::test]
async fn sasl_plain_is_verified_against_scram_credential() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let authenticate = async |message: &'static str| {
        let mut client = Client::unauthenticated(&server);
        assert_eq!(client.sasl_handshake("PLAIN").await.error_code, 0);
        let response = client.sasl_authenticate(message).await;
        assert_eq!(client.can_send_requests().await, response.error_code == 0);
        response.error_code
    };
    let failed = SaslAuthenticationFailed.code();
    for _ in 0..2 {
        assert_eq!(authenticate("\0alice\0secret ").await, 0);
        for wrong in ["\0alice\0secret", "\0nobody\0secret ", "bob\0alice\0secret ", "\0alice\0"] {
            assert_eq!(authenticate(wrong).await, failed, "{wrong:?}");
        }
    }
    for mechanism in [1, 2] {
        let change = alter_credentials_request(&[], &[("alice", mechanism, 4_096)]);
        assert_eq!(admin.alter_credentials(&change).await, [0]);
    }
    assert_eq!(
        authenticate("\0alice\0secret ").await,
        failed,
        "the old password should not be cached"
    );
}

/// 30 misbehaving clients compete for 10 unauthenticated connection slots throughout the test.
#[tokio::test]
async fn idle_and_slow_clients_do_not_starve_authentication() {
    let server = server_with_alice().await;
    let mut attackers = JoinSet::new();
    for n in 0..30 {
        let server = Arc::clone(&server);
        attackers.spawn(async move {
            loop {
                let mut client = Client::unauthenticated_with_slot(&server).await;
                if n % 2 == 0 {
                    client.send(&[0, 0, 0]).await;
                }
                client.receive().await;
            }
        });
    }
    sleep(Duration::from_millis(100)).await;
    let authenticating = async {
        let mut client = Client::unauthenticated_with_slot(&server).await;
        assert_eq!(ALICE.authenticate(&mut client).await.error_code, 0);
    };
    assert!(
        timeout(Duration::from_secs(20), authenticating).await.is_ok(),
        "starved of connection slots"
    );
}

/// Otherwise a user about to be deleted could queue a backdoor behind a long-polling request.
#[tokio::test]
async fn queued_requests_of_deleted_user_are_dropped() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let mut client = Client::unauthenticated(&server);
    ALICE.authenticate(&mut client).await;
    let long_poll = FetchRequest::default().with_max_wait_ms(60_000).with_min_bytes(1);
    client.send(&encode_frame(&long_poll.with_max_bytes(9), 11, 1)).await;
    for number in 0..60 {
        let topic = CreatableTopic::default()
            .with_replication_factor(1)
            .with_name(topic_name(&format!("late-{number}")));
        let topic = topic.with_num_partitions(1);
        let create = CreateTopicsRequest::default().with_topics(vec![topic]);
        client.send(&encode_frame(&create, 7, 2)).await;
    }
    let deletion = alter_credentials_request(&[("alice", 1)], &[]);
    assert_eq!(admin.alter_credentials(&deletion).await, [0]);
    assert_eq!(
        admin.alter_credentials(&alter_credentials_request(&[("alice", 2)], &[])).await,
        [0]
    );
    assert!(client.receive().await.is_none());
    let topics = server.broker.read(|broker| broker.image().topics_from("").count());
    assert_eq!(topics.await.unwrap(), 0);
}

/// Changes that conflict are planned again, from a newer image.
#[tokio::test]
async fn deleted_user_cannot_recreate_itself_with_a_waiting_request() {
    let server = server_with_super_user("User:alice", true);
    assert!(create_alice(&server).await);
    let mut change = alter_credentials_request(&[], &[("alice", 1, 4_096)]);
    change.upsertions[0].salt = vec![7; 20_000].into();
    let mut requests = JoinSet::new();
    for _ in 0..20 {
        let mut client = Client::of_console_user(&server, "alice");
        let change = change.clone();
        requests.spawn(async move { client.try_call(&change, 0).await });
    }
    let first = requests.join_next().await.unwrap().unwrap().unwrap();
    assert_eq!(first.results[0].error_code, 0);

    let mut deletion = WriteBatch::default();
    for mechanism in ScramMechanism::ALL {
        deletion.push(&delete_register(&credentials::register_name(mechanism, "alice")));
    }
    server.broker.propose(deletion).await.unwrap();
    requests.join_all().await;

    assert_eq!(server.broker.read_barrier().await.unwrap().users().user_id("alice"), None);
}

/// The connection's task sees both changes at once, as on a broker that lags.
#[tokio::test]
async fn recreating_a_user_closes_its_connections_but_changing_its_password_does_not() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let mut client = Client::unauthenticated(&server);
    ALICE.authenticate(&mut client).await;
    let change = alter_credentials_request(&[], &[("alice", 1, 4_096), ("bob", 1, 4_096)]);
    assert_eq!(admin.alter_credentials(&change).await, [0, 0]);
    client.call(&ApiVersionsRequest::default(), 0).await;

    let mut batch = WriteBatch::default();
    let register = |mechanism| credentials::register_name(mechanism, "alice");
    batch.push(&delete_register(&register(ScramMechanism::Sha512)));
    let new = server.broker.image().users().credential(ScramMechanism::Sha256, "bob").cloned();
    batch.push(&set_register(&register(ScramMechanism::Sha256), &encode_credential(&new.unwrap())));
    server.broker.propose(batch).await.unwrap();

    client.send_ignoring_errors(&encode_frame(&ApiVersionsRequest::default(), 0, 1)).await;
    assert!(client.receive().await.is_none());
}

#[tokio::test]
async fn deleted_user_is_disconnected_despite_continuous_pipelining() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let mut client = Client::unauthenticated(&server);
    ALICE.authenticate(&mut client).await;
    let request = encode_frame(&ApiVersionsRequest::default(), 0, 1);
    client.send(&request.repeat(50)).await;
    for mechanism in [1, 2] {
        assert!(client.receive().await.is_some());
        let deletion = alter_credentials_request(&[("alice", mechanism)], &[]);
        assert_eq!(admin.alter_credentials(&deletion).await, [0]);
    }
    let mut response_count = 0;
    while client.receive().await.is_some() {
        response_count += 1;
        assert!(response_count < 10_000, "the client is still being served");
        client.send_ignoring_errors(&request).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_fake_salts_are_consistent_across_cluster() {
    run_scenario(async {
        let brokers = ClusteredBroker::start_cluster([None, None], false).await;
        let [a, b] = &brokers;
        let (created_by_a, created_by_b) =
            tokio::join!(create_alice(&a.server), create_alice(&b.server));
        assert!(created_by_a != created_by_b, "initial users should be created exactly once");
        let [mut client_a, mut client_b] =
            [a, b].map(|broker| Client::unauthenticated(&broker.server));
        for client in [&mut client_a, &mut client_b] {
            assert_eq!(ALICE.authenticate(client).await.error_code, 0);
        }
        assert_eq!(
            reported_salt(&a.server, "nobody").await,
            reported_salt(&b.server, "nobody").await
        );
        a.set_store_unreachable(true);
        let response = ALICE.authenticate(&mut Client::unauthenticated(&a.server)).await;
        a.set_store_unreachable(false);
        assert_eq!(response.error_code, 0, "authentication should not need object storage");
        let deletion = alter_credentials_request(&[("alice", 1)], &[]);
        assert_eq!(Client::new(&a.server).alter_credentials(&deletion).await, [0]);
        let deletion = alter_credentials_request(&[("alice", 2)], &[]);
        assert_eq!(Client::new(&b.server).alter_credentials(&deletion).await, [0]);
        assert!(client_a.receive().await.is_none() && client_b.receive().await.is_none());
    })
    .await;
}

#[tokio::test]
async fn sasl_on_plaintext_listener_returns_illegal_sasl_state() {
    let mut client = Client::new(&in_memory_server());
    assert_eq!(client.sasl_handshake("PLAIN").await.error_code, IllegalSaslState.code());
    assert_eq!(
        client.at_version(2).sasl_authenticate("").await.error_code,
        IllegalSaslState.code()
    );
    assert!(client.can_send_requests().await);
}
