//! Password logins, their limits, and the sessions that they start.

use std::result::Result;

use access::{AccessError, Credentials, Session};
use proto::admin::CreateTokenRequest;
use proto::resource::Robot;

use self::Outcome::{Accepted, Refused, Throttled};
use super::*;

/// These are the cheapest bcrypt hashes of the passwords `one` and `two`.
const ONE: &str = "$2y$04$I/DXDh1i5XZpMCsCwZdwRegt2L1toIRoa3qYIM4PbWKeNp2k8iD6m";
const TWO: &str = "$2y$04$tb0ufX2CHDMAHDZ1Y2ZfSexWBdsDOYlUy/rECEZTLW/mGEjFaCSvm";
const NEAR: [u8; 4] = [192, 0, 2, 1];
const FAR: [u8; 4] = [192, 0, 2, 2];

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Accepted,
    Refused,
    Throttled,
}

fn outcome<T>(result: Result<T, AccessError>) -> Outcome {
    match result {
        Ok(_) => Accepted,
        Err(AccessError::BadCredentials(_)) => Refused,
        Err(AccessError::Throttled { retry_after, .. }) if !retry_after.is_zero() => Throttled,
        Err(error) => panic!("{error:?}"),
    }
}

async fn log_in(
    admin: &Admin,
    user: &str,
    password: &str,
    client: [u8; 4],
) -> Result<Session, AccessError> {
    let credentials = Credentials::Basic {
        user: user.to_owned(),
        password: password.to_owned(),
    };
    admin.access.authenticate(&credentials, client.into()).await
}

/// Starts the service with an htpasswd file in which `ann` and `bob` have the password `one`.
fn with_htpasswd(fixture: &Fixture, requests_per_second: u32) -> (Admin, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("ann:{ONE}\nbob:{ONE}\n")).unwrap();
    let options = AccessOptions {
        htpasswd_file: Some(file.path().to_owned()),
        requests_per_second,
        ..AccessOptions::default()
    };
    (start_with(fixture, options), file)
}

#[tokio::test(start_paused = true)]
async fn a_repeated_wrong_password_is_never_throttled_and_works_once_it_is_set() {
    let admin = start(&Fixture::default());
    let (first, next) = ("the first password", "the next password");
    admin
        .add_user(OPERATOR, "ann", first.to_owned())
        .await
        .unwrap();
    for _ in 0..60 {
        assert_eq!(outcome(log_in(&admin, "ann", next, NEAR).await), Refused);
    }
    assert_eq!(outcome(log_in(&admin, "ann", first, NEAR).await), Accepted);
    admin
        .set_password(OPERATOR, "ann", next.to_owned())
        .await
        .unwrap();
    assert_eq!(outcome(log_in(&admin, "ann", next, NEAR).await), Accepted);
}

#[tokio::test(start_paused = true)]
async fn a_robot_logs_in_by_the_name_that_its_grants_use() {
    let admin = start(&Fixture::default());
    admin
        .add_robot(OPERATOR, "shop.ci", Robot::default(), false)
        .await
        .unwrap();
    let request = CreateTokenRequest {
        owner: "robot:shop.ci".to_owned(),
        ..CreateTokenRequest::default()
    };
    let token = admin.issue_token(OPERATOR, request).await.unwrap().token;
    // Basic authentication splits `robot:shop.ci:TOKEN` at its first colon.
    let split = format!("shop.ci:{token}");
    for (name, secret) in [
        ("robot", &split),
        ("robot:shop.ci", &token),
        ("shop.ci", &token),
    ] {
        let session = log_in(&admin, name, secret, NEAR).await.unwrap();
        assert_eq!(session.principal(), "robot:shop.ci");
    }
    let altered = format!("{}aaaa", &split[..split.len() - 4]);
    assert_eq!(
        outcome(log_in(&admin, "robot", &altered, NEAR).await),
        Refused
    );
}

#[tokio::test(start_paused = true)]
async fn guesses_are_throttled_for_one_client_but_not_its_known_logins() {
    let (admin, _file) = with_htpasswd(&Fixture::default(), 0);
    assert_eq!(outcome(log_in(&admin, "ann", "one", NEAR).await), Accepted);
    for number in 0..30 {
        let guess = log_in(&admin, "ann", &format!("guess{number}"), NEAR).await;
        assert_eq!(
            outcome(guess),
            if number < 20 { Refused } else { Throttled },
            "{number}"
        );
    }
    for number in 20..110 {
        let guess = log_in(&admin, &format!("user{number}"), "guess", NEAR).await;
        assert_eq!(
            outcome(guess),
            if number < 100 { Refused } else { Throttled },
            "{number}"
        );
    }
    // A reload empties the cache of logins, so the password is checked again.
    admin.access.reload().unwrap();
    assert_eq!(outcome(log_in(&admin, "ann", "one", NEAR).await), Accepted);
    assert_eq!(outcome(log_in(&admin, "bob", "one", NEAR).await), Throttled);
    assert_eq!(outcome(log_in(&admin, "bob", "one", FAR).await), Accepted);
}

#[tokio::test(start_paused = true)]
async fn each_account_has_its_own_rate_of_requests() {
    let (admin, _file) = with_htpasswd(&Fixture::default(), 1);
    let request = async |user| {
        let session = log_in(&admin, user, "one", NEAR).await.unwrap();
        outcome(admin.access.count_request(&session, NEAR.into()))
    };
    for expected in [Accepted, Accepted, Throttled] {
        assert_eq!(request("ann").await, expected);
    }
    assert_eq!(request("bob").await, Accepted);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(request("ann").await, Accepted);
}

#[tokio::test(start_paused = true)]
async fn a_session_ends_when_its_htpasswd_hash_changes() {
    let fixture = Fixture::default();
    let (admin, file) = with_htpasswd(&fixture, 0);
    admin.access.maintain_token_keys().await.unwrap();
    let start_session = async |user| {
        let session = log_in(&admin, user, "one", NEAR).await.unwrap();
        Credentials::Session(admin.access.start_session(&session).unwrap().token)
    };
    let resume = async |session| outcome(admin.access.authenticate(session, NEAR.into()).await);
    let (ann, bob) = (start_session("ann").await, start_session("bob").await);
    assert_eq!(resume(&ann).await, Accepted);

    std::fs::write(&file, format!("ann:{TWO}\nbob:{ONE}\n")).unwrap();
    admin.access.reload().unwrap();
    fixture.jump(admin.access.options().token_lifetime);
    assert_eq!(
        [resume(&ann).await, resume(&bob).await],
        [Refused, Accepted]
    );
}
