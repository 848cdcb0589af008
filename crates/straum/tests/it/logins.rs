//! Logins: who gets in, and what strangers may do.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kafka_protocol::error::ResponseError::{
    ClusterAuthorizationFailed, IllegalSaslState, SaslAuthenticationFailed,
    UnsupportedSaslMechanism,
};
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::describe_user_scram_credentials_request::UserName;
use kafka_protocol::messages::describe_user_scram_credentials_response::DescribeUserScramCredentialsResult;
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, ApiVersionsRequest, CreateTopicsRequest,
    DescribeUserScramCredentialsRequest, FetchRequest, MetadataRequest, SaslAuthenticateRequest,
    SaslAuthenticateResponse, SaslHandshakeRequest,
};
use straum::api::server::Server;
use straum::broker::WriteError;
use straum::metadata::credentials::{self, Credential, Scram};
use straum::metadata::registers::{USERS, set};
use straum_engine::WriteBatch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::common::{
    ANYONE, Client, batch, frame, name, produce, server, server_with_super_user, text,
};
use crate::shared::{Running, story};

/// A broker with the user `alice`, whose password is `secret `.
async fn server_with_alice() -> Arc<Server> {
    let server = server();
    assert!(make_alice(&server).await);
    server
}

/// Makes the first user of a journal, unless it had others.
pub(crate) async fn make_alice(server: &Server) -> bool {
    let mut batch = WriteBatch::from(set(USERS, b""));
    batch.require(USERS, 0);
    for scram in Scram::ALL {
        let credential = Credential::of_password(scram, b"secret ").unwrap();
        batch.push(&set(&credentials::register(scram, "alice"), &credential.stored()));
    }
    match server.broker.propose(batch).await {
        Err(WriteError::Conflict) => false,
        result => !result.unwrap().is_empty(),
    }
}

pub(crate) fn handshake(mechanism: &str) -> SaslHandshakeRequest {
    SaslHandshakeRequest::default().with_mechanism(text(mechanism))
}

pub(crate) fn token(token: impl Into<Bytes>) -> SaslAuthenticateRequest {
    SaslAuthenticateRequest::default().with_auth_bytes(token.into())
}

/// The client's side of SCRAM. The nonce of the last message may have something before it.
pub(crate) struct ScramClient<'a> {
    pub(crate) scram: Scram,
    pub(crate) user: &'a str,
    pub(crate) password: &'a str,
    pub(crate) before_nonce: &'a str,
}

pub(crate) const ALICE: ScramClient<'_> =
    ScramClient { scram: Scram::Sha256, user: "alice", password: "secret ", before_nonce: "" };

impl ScramClient<'_> {
    fn first(&self) -> String {
        format!("n,,n={},r=abc", self.user)
    }

    fn last(&self, answer: &[u8]) -> String {
        let answer = str::from_utf8(answer).unwrap();
        let [nonce, salt, iterations] =
            answer.splitn(3, ',').map(|field| &field[2..]).collect::<Vec<_>>()[..]
        else {
            panic!("{answer}")
        };
        let signed = format!("c=biws,r={}{nonce}", self.before_nonce);
        let conversation = format!("{},{answer},{signed}", &self.first()[3..]);
        let salt = (&STANDARD.decode(salt).unwrap()[..], iterations.parse().unwrap());
        let proof =
            Credential::prove(self.scram, self.password.as_bytes(), salt, conversation.as_bytes());
        format!("{signed},p={}", STANDARD.encode(proof))
    }

    /// Logs in, and returns the last answer.
    pub(crate) async fn log_in(&self, client: &mut Client) -> SaslAuthenticateResponse {
        let chosen = client.ask(&handshake(self.scram.name()), 1).await;
        assert_eq!(chosen.error_code, 0, "{chosen:?}");
        let answer = client.ask(&token(self.first()), 1).await;
        assert_eq!(answer.error_code, 0, "{answer:?}");
        client.ask(&token(self.last(&answer.auth_bytes)), 1).await
    }
}

/// The salt and the number of iterations that a user is told.
async fn salt(server: &Arc<Server>, user: &str) -> String {
    let mut client = Client::stranger(server);
    client.ask(&handshake("SCRAM-SHA-256"), 1).await;
    let first = ScramClient { user, ..ALICE }.first();
    let answer = client.ask(&token(first), 1).await.auth_bytes;
    let answer = String::from_utf8(answer.to_vec()).unwrap();
    answer.split_once(",s=").unwrap().1.to_owned()
}

pub(crate) async fn is_served(client: &mut Client) -> bool {
    client.try_ask(&MetadataRequest::default(), 9).await.is_some()
}

#[tokio::test]
async fn a_user_logs_in_by_each_mechanism_and_is_served() {
    let server = server_with_alice().await;
    for scram in Scram::ALL {
        let mut client = Client::stranger(&server);
        client.ask(&ApiVersionsRequest::default(), 3).await;
        let welcome = ScramClient { scram, ..ALICE }.log_in(&mut client).await;
        assert_eq!((welcome.error_code, welcome.session_lifetime_ms), (0, 0));
        assert!(welcome.auth_bytes.starts_with(b"v="));
        assert!(is_served(&mut client).await);
        let again = client.ask(&handshake(scram.name()), 1).await;
        assert_eq!(again.error_code, IllegalSaslState.code());
        assert!(is_served(&mut client).await);
    }
}

/// So does librdkafka before 2.6.1, which still comes with Debian.
#[tokio::test]
async fn a_client_that_repeats_its_own_nonce_gets_in_and_one_with_another_nonce_does_not() {
    let server = server_with_alice().await;
    for (before_nonce, error) in [("abc", 0), ("abd", 58), ("abcabc", 58)] {
        let mut client = Client::stranger(&server);
        let welcome = ScramClient { before_nonce, ..ALICE }.log_in(&mut client).await;
        assert_eq!(welcome.error_code, error, "{before_nonce}");
    }
}

#[tokio::test]
async fn an_unknown_user_and_a_wrong_password_look_the_same() {
    let server = server_with_alice().await;
    let mut answers = Vec::new();
    for (user, password) in [("alice", "secret"), ("nobody", "secret "), ("nobody", "")] {
        let mut client = Client::stranger(&server);
        answers.push(ScramClient { user, password, ..ALICE }.log_in(&mut client).await);
        assert!(client.receive().await.is_none(), "the connection ends");
    }
    assert_eq!(answers[0].error_code, SaslAuthenticationFailed.code());
    assert!(answers.iter().all(|answer| *answer == answers[0]), "{answers:?}");

    let mut salts = Vec::new();
    for user in ["nobody", "nobody", "alice", "somebody"] {
        salts.push(salt(&server, user).await);
    }
    assert_eq!(salts[0], salts[1]);
    assert!(salts[0].len().abs_diff(salts[2].len()) <= 4, "{salts:?}");
    assert_ne!(salts[0], salts[3]);
}

#[tokio::test]
async fn an_unknown_mechanism_is_answered_with_the_list() {
    let mut client = Client::stranger(&server());
    let answer = client.ask(&handshake("GSSAPI"), 1).await;
    assert_eq!(answer.error_code, UnsupportedSaslMechanism.code());
    assert_eq!(answer.mechanisms[..2], ["SCRAM-SHA-256", "SCRAM-SHA-512"].map(text));
    assert!(client.receive().await.is_none());
}

#[tokio::test]
async fn after_version_0_of_the_handshake_tokens_come_without_a_request() {
    let server = server_with_alice().await;
    let framed = |token: &str| {
        let length = i32::try_from(token.len()).unwrap().to_be_bytes();
        [&length[..], token.as_bytes()].concat()
    };
    for (password, is_right) in [("secret ", true), ("secret", false)] {
        let alice = ScramClient { password, ..ALICE };
        let mut client = Client::stranger(&server);
        client.ask(&handshake("SCRAM-SHA-256"), 0).await;
        client.send(&framed(&alice.first())).await;
        let answer = client.receive().await.unwrap();
        client.send(&framed(&alice.last(&answer))).await;
        let answer = client.receive().await;
        assert_eq!(answer.is_some_and(|answer| answer.starts_with(b"v=")), is_right);
        assert_eq!(is_served(&mut client).await, is_right);
    }
}

#[tokio::test]
async fn strangers_are_closed_when_they_want_anything_but_to_log_in() {
    let server = server_with_alice().await;
    let records = produce("t", vec![(0, batch(ANYONE, &[(1, None, "v")]))]);
    let chosen = frame(&handshake("SCRAM-SHA-256"), 1, 1);
    let first = [&chosen[..], &frame(&token(ALICE.first()), 1, 2)].concat();
    for (answers, before) in [(0, &[][..]), (1, &chosen), (2, &first)] {
        let mut client = Client::stranger(&server);
        client.send(&[before, &frame(&records, 9, 3)].concat()).await;
        for _ in 0..answers {
            assert!(client.receive().await.is_some());
        }
        assert!(client.receive().await.is_none());
    }
    let long = frame(&handshake(&"x".repeat(32_000)), 1, 1);
    let huge = i32::MAX.to_be_bytes();
    for sent in [&long.repeat(3)[..], &huge, &[0xFF; 8], &frame(&token("n,,"), 1, 1)] {
        let mut client = Client::stranger(&server);
        client.send_some(sent).await;
        while client.receive().await.is_some() {}
    }
    let topics = Client::new(&server).ask(&MetadataRequest::default().with_topics(None), 9).await;
    assert!(topics.topics.is_empty());
}

#[tokio::test(start_paused = true)]
async fn who_has_not_logged_in_after_ten_seconds_is_closed_though_it_sends_a_byte_a_second() {
    let mut client = Client::stranger(&server());
    let began = tokio::time::Instant::now();
    client.send(&[0, 0, 0, 100]).await;
    let sending = async {
        loop {
            sleep(Duration::from_secs(1)).await;
            client.send_some(b"a").await;
            if timeout(Duration::ZERO, client.receive()).await.is_ok() {
                break;
            }
        }
    };
    sending.await;
    assert_eq!(began.elapsed().as_secs(), 11);
}

#[tokio::test]
async fn who_takes_no_answers_has_no_more_time_to_log_in_than_others() {
    let mut client = Client::hasty_stranger(&server(), 200);
    let requests = frame(&ApiVersionsRequest::default(), 0, 1).repeat(100);
    timeout(Duration::from_secs(30), client.flood(&requests)).await.unwrap();
}

pub(crate) fn change_user(
    removed: &[(&str, i8)],
    new: &[(&str, i8, i32)],
) -> AlterUserScramCredentialsRequest {
    let deletion = |(name, mechanism): &(&str, i8)| {
        ScramCredentialDeletion::default().with_name(text(name)).with_mechanism(*mechanism)
    };
    let upsertion = |(name, mechanism, iterations): &(&str, i8, i32)| {
        let new = ScramCredentialUpsertion::default().with_name(text(name));
        let new = new.with_mechanism(*mechanism).with_iterations(*iterations);
        let salted = vec![7; if *mechanism == 2 { 64 } else { 32 }];
        new.with_salt(b"salt".as_slice().into()).with_salted_password(salted.into())
    };
    AlterUserScramCredentialsRequest::default()
        .with_deletions(removed.iter().map(deletion).collect())
        .with_upsertions(new.iter().map(upsertion).collect())
}

async fn errors(client: &mut Client, request: &AlterUserScramCredentialsRequest) -> Vec<i16> {
    let answer = client.ask(request, 0).await;
    answer.results.iter().map(|result| result.error_code).collect()
}

#[tokio::test]
async fn users_are_made_listed_and_removed_and_each_mistake_has_kafkas_error() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let made = change_user(&[("alice", 2)], &[("bob", 1, 4_096), ("eve", 2, 16_384)]);
    assert_eq!(errors(&mut admin, &made).await, [0, 0, 0]);
    let wrong = change_user(
        &[("alice", 2), ("bob", 1), ("", 1)],
        &[("bob", 2, 4_096), ("x", 1, 4_095), ("y", 1, 16_385), ("z", 3, 4_096)],
    );
    assert_eq!(errors(&mut admin, &wrong).await, [91, 92, 93, 93, 93, 33]);

    let request = DescribeUserScramCredentialsRequest::default();
    let all = admin.ask(&request.clone().with_users(None), 0).await;
    let infos = |user: &DescribeUserScramCredentialsResult| {
        let infos = user.credential_infos.iter().map(|info| (info.mechanism, info.iterations));
        (user.user.to_string(), user.error_code, infos.collect::<Vec<_>>())
    };
    let expected = [("alice", (1, 4_096)), ("bob", (1, 4_096)), ("eve", (2, 16_384))];
    let expected = expected.map(|(name, info)| (name.to_owned(), 0, vec![info]));
    assert_eq!(all.results.iter().map(infos).collect::<Vec<_>>(), expected);
    let users = ["bob", "mallory", "bob"].map(|name| UserName::default().with_name(text(name)));
    let some = admin.ask(&request.with_users(Some(users.into())), 0).await;
    assert_eq!(some.results.iter().map(|user| user.error_code).collect::<Vec<_>>(), [92, 91]);
}

/// Else each user could become any other, also the admin before rules count.
#[tokio::test]
async fn only_super_users_change_users_and_without_one_who_needs_no_login() {
    let server = server();
    let alice = change_user(&[], &[("alice", 1, 4_096)]);
    let mut bob = Client::of(&server, "User:bob");
    assert_eq!(errors(&mut bob, &alice).await, [ClusterAuthorizationFailed.code()]);
    assert_eq!(errors(&mut Client::new(&server), &alice).await, [0]);
    let server = server_with_super_user("User:admin", false);
    let change = change_user(&[], &[("admin", 1, 4_096)]);
    let refused = ClusterAuthorizationFailed.code();
    assert_eq!(errors(&mut Client::new(&server), &change).await, [refused]);
    assert_eq!(errors(&mut Client::of(&server, "User:admin"), &change).await, [0]);
}

#[tokio::test]
async fn a_user_who_is_removed_is_disconnected_and_one_with_a_new_password_is_not() {
    let server = server_with_alice().await;
    let (mut admin, mut client) = (Client::new(&server), Client::stranger(&server));
    ALICE.log_in(&mut client).await;
    let changes = [change_user(&[], &[("alice", 1, 4_096)]), change_user(&[("alice", 1)], &[])];
    for change in changes {
        assert_eq!(errors(&mut admin, &change).await, [0]);
        assert!(is_served(&mut client).await);
    }
    let mut late = Client::stranger(&server);
    assert_eq!(ALICE.log_in(&mut late).await.error_code, SaslAuthenticationFailed.code());
    assert_eq!(errors(&mut admin, &change_user(&[("alice", 2)], &[])).await, [0]);
    assert!(client.receive().await.is_none());
}

#[tokio::test]
async fn a_password_may_come_as_it_is_and_is_checked_by_the_same_credential() {
    let server = server_with_alice().await;
    let mut admin = Client::new(&server);
    let log_in = async |message: &'static str| {
        let mut client = Client::stranger(&server);
        assert_eq!(client.ask(&handshake("PLAIN"), 1).await.error_code, 0);
        let answer = client.ask(&token(message), 1).await;
        assert_eq!(is_served(&mut client).await, answer.error_code == 0);
        answer.error_code
    };
    let failed = SaslAuthenticationFailed.code();
    for _ in 0..2 {
        assert_eq!(log_in("\0alice\0secret ").await, 0);
        for wrong in ["\0alice\0secret", "\0nobody\0secret ", "bob\0alice\0secret ", "\0alice\0"] {
            assert_eq!(log_in(wrong).await, failed, "{wrong:?}");
        }
    }
    for mechanism in [1, 2] {
        let new = change_user(&[], &[("alice", mechanism, 4_096)]);
        assert_eq!(errors(&mut admin, &new).await, [0]);
    }
    assert_eq!(log_in("\0alice\0secret ").await, failed, "it is remembered no longer");
}

/// There are 10 places, and 30 clients that want one each, as long as the test lasts.
#[tokio::test]
async fn who_logs_in_is_served_soon_though_silent_and_slow_clients_take_all_places() {
    let server = server_with_alice().await;
    let mut bad = JoinSet::new();
    for n in 0..30 {
        let server = Arc::clone(&server);
        bad.spawn(async move {
            loop {
                let mut client = Client::stranger_with_place(&server).await;
                if n % 2 == 0 {
                    client.send(&[0, 0, 0]).await;
                }
                client.receive().await;
            }
        });
    }
    sleep(Duration::from_millis(100)).await;
    let logging_in = async {
        let mut client = Client::stranger_with_place(&server).await;
        assert_eq!(ALICE.log_in(&mut client).await.error_code, 0);
    };
    assert!(timeout(Duration::from_secs(20), logging_in).await.is_ok(), "others take all places");
}

/// Else who is about to be removed could send what makes a back door, behind a request that waits.
#[tokio::test]
async fn requests_of_a_removed_user_that_wait_for_their_turn_are_not_carried_out() {
    let server = server_with_alice().await;
    let (mut admin, mut client) = (Client::new(&server), Client::stranger(&server));
    ALICE.log_in(&mut client).await;
    let waits = FetchRequest::default().with_max_wait_ms(500).with_min_bytes(1);
    client.send(&frame(&waits.with_max_bytes(9), 11, 1)).await;
    for number in 0..60 {
        let topic = CreatableTopic::default().with_name(name(&format!("late-{number}")));
        let topic = topic.with_num_partitions(1);
        let create = CreateTopicsRequest::default().with_topics(vec![topic]);
        client.send(&frame(&create, 7, 2)).await;
    }
    let removed = change_user(&[("alice", 1)], &[]);
    assert_eq!(errors(&mut admin, &removed).await, [0]);
    assert_eq!(errors(&mut admin, &change_user(&[("alice", 2)], &[])).await, [0]);
    assert!(client.receive().await.is_none());
    let topics = server.broker.read(|broker| broker.image().topics_from("").count());
    assert_eq!(topics.await.unwrap(), 0);
}

#[tokio::test]
async fn a_user_who_is_removed_is_disconnected_though_its_next_request_is_always_there() {
    let server = server_with_alice().await;
    let (mut admin, mut client) = (Client::new(&server), Client::stranger(&server));
    ALICE.log_in(&mut client).await;
    let request = frame(&ApiVersionsRequest::default(), 0, 1);
    client.send(&request.repeat(50)).await;
    for mechanism in [1, 2] {
        assert!(client.receive().await.is_some());
        let removed = change_user(&[("alice", mechanism)], &[]);
        assert_eq!(errors(&mut admin, &removed).await, [0]);
    }
    let mut answers = 0;
    while client.receive().await.is_some() {
        answers += 1;
        assert!(answers < 10_000, "the client is served still");
        client.send_some(&request).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_brokers_of_a_store_know_the_same_users_and_the_same_of_unknown_ones() {
    story(async {
        let all = Running::start_all([None, None], false).await;
        let [a, b] = &all;
        let (made_a, made_b) = tokio::join!(make_alice(&a.server), make_alice(&b.server));
        assert!(made_a != made_b, "the first users are made once");
        let [mut at_a, mut at_b] = [a, b].map(|running| Client::stranger(&running.server));
        for client in [&mut at_a, &mut at_b] {
            assert_eq!(ALICE.log_in(client).await.error_code, 0);
        }
        assert_eq!(salt(&a.server, "nobody").await, salt(&b.server, "nobody").await);
        a.cut(true);
        let welcome = ALICE.log_in(&mut Client::stranger(&a.server)).await;
        a.cut(false);
        assert_eq!(welcome.error_code, 0, "while the store is silent, users can log in");
        let removed = change_user(&[("alice", 1)], &[]);
        assert_eq!(errors(&mut Client::new(&a.server), &removed).await, [0]);
        let removed = change_user(&[("alice", 2)], &[]);
        assert_eq!(errors(&mut Client::new(&b.server), &removed).await, [0]);
        assert!(at_a.receive().await.is_none() && at_b.receive().await.is_none());
    })
    .await;
}

#[tokio::test]
async fn who_needs_no_login_is_told_so() {
    let mut client = Client::new(&server());
    assert_eq!(client.ask(&handshake("PLAIN"), 1).await.error_code, IllegalSaslState.code());
    assert_eq!(client.ask(&token(""), 2).await.error_code, IllegalSaslState.code());
    assert!(is_served(&mut client).await);
}
