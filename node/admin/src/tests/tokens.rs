//! Tokens expire by the node's clock, also once they are cached.

use std::net::Ipv4Addr;

use access::{AccessError, Credentials, Session};
use fixture::DAY;
use proto::admin::CreateTokenRequest;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

async fn with_token(lifetime: Duration) -> (Fixture, Admin, Credentials) {
    let fixture = Fixture::default();
    let admin = start(&fixture);
    admin
        .add_user(OPERATOR, "ann", "a long password".to_owned())
        .await
        .unwrap();
    admin.access.maintain_token_keys().await.unwrap();
    let request = CreateTokenRequest {
        owner: "user:ann".to_owned(),
        lifetime_ms: lifetime.as_secs() * 1000,
        ..CreateTokenRequest::default()
    };
    let credentials = Credentials::Basic {
        user: "ann".to_owned(),
        password: admin.issue_token(OPERATOR, request).await.unwrap().token,
    };
    (fixture, admin, credentials)
}

async fn log_in(admin: &Admin, credentials: &Credentials) -> Option<Session> {
    match admin
        .access
        .authenticate(credentials, Ipv4Addr::LOCALHOST.into())
        .await
    {
        Err(AccessError::BadCredentials(_)) => None,
        outcome => Some(outcome.unwrap()),
    }
}

async fn bearer(admin: &Admin, credentials: &Credentials) -> Credentials {
    let session = log_in(admin, credentials).await.unwrap();
    Credentials::Bearer(admin.access.issue_token(&session, &[]).unwrap().token)
}

#[tokio::test(start_paused = true)]
async fn a_token_works_until_its_last_second_and_takes_its_bearer_tokens_with_it() {
    let (fixture, admin, token) = with_token(30 * DAY).await;
    fixture.jump(30 * DAY - SECOND);
    let bearer = bearer(&admin, &token).await;
    assert!(log_in(&admin, &bearer).await.is_some());
    fixture.jump(SECOND);
    assert!(log_in(&admin, &token).await.is_none());
    assert!(log_in(&admin, &bearer).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_bearer_token_expires_although_its_login_never_does() {
    let (fixture, admin, token) = with_token(Duration::ZERO).await;
    let bearer = bearer(&admin, &token).await;
    fixture.jump(admin.access.options().token_lifetime - SECOND);
    assert!(log_in(&admin, &bearer).await.is_some());
    fixture.jump(SECOND);
    assert!(log_in(&admin, &bearer).await.is_none());
    fixture.jump(36_500 * DAY);
    assert!(log_in(&admin, &token).await.is_some());
}

#[tokio::test]
async fn token_keys_of_another_secret_are_an_obstacle_until_a_restore_has_replaced_them() {
    let fixture = Fixture::default();
    let stranger = trust::ClusterSecret::generate();
    let vault = access::vault::Vault::new(fixture.log(), Arc::new(move || Some(stranger.clone())));
    vault
        .put("token-keys", b"", resource::ABSENT, "")
        .await
        .unwrap();
    let admin = start(&fixture);
    assert_eq!(
        admin.access.token_obstacle(),
        None,
        "without logins, no keys are needed"
    );

    let logins =
        resource::put::<resource::LoginRequired>(resource::SINGLETON, Default::default(), None);
    fixture
        .log()
        .propose(logins.unwrap(), "", deadline())
        .await
        .unwrap();
    assert!(
        admin
            .access
            .token_obstacle()
            .unwrap()
            .contains("another cluster secret")
    );
    admin.adopt_secrets(OPERATOR, None).await.unwrap();
    assert_eq!(admin.access.token_obstacle(), None);
}

#[tokio::test(start_paused = true)]
async fn expired_tokens_leave_room_and_do_not_pile_up() {
    let (fixture, admin, _) = with_token(SECOND).await;
    let ann = ann_as_owner(&admin).await;
    let issue = async || {
        admin
            .create_token(&ann, "ann", Some(DAY), String::new())
            .await
    };
    for _ in 0..3 {
        fixture.jump(DAY);
        for _ in 0..100 {
            issue().await.unwrap();
        }
        assert!(matches!(issue().await, Err(AdminError::Precondition(_))));
    }
    assert_eq!(admin.tokens(OPERATOR, None).await.unwrap().len(), 200);
}

#[tokio::test(start_paused = true)]
async fn logins_do_not_fill_the_limit_of_tokens() {
    let (fixture, admin, _) = with_token(SECOND).await;
    let ann = ann_as_owner(&admin).await;
    for _ in 0..110 {
        fixture.jump(60 * SECOND);
        admin.login(&ann).await.unwrap();
    }
    admin
        .create_token(&ann, "ann", None, String::new())
        .await
        .unwrap();
    assert_eq!(admin.tokens(OPERATOR, None).await.unwrap().len(), 102);
}

/// An owner is not bound by the rate limit on changes to one's own account.
async fn ann_as_owner(admin: &crate::Admin) -> Principal {
    admin
        .add_grants(OPERATOR, "user:ann", "owner", &["shop/*".to_owned()])
        .await
        .unwrap();
    Principal::Client(log_in(admin, &password()).await.unwrap())
}

fn password() -> Credentials {
    Credentials::Basic {
        user: "ann".to_owned(),
        password: "a long password".to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_acts_as_its_user_and_ends_with_a_logout_a_new_password_or_its_time() {
    let (fixture, admin, personal) = with_token(Duration::ZERO).await;
    let as_client =
        async |credentials: &Credentials| log_in(&admin, credentials).await.map(Principal::Client);
    let start = async || {
        let password = admin
            .login(&as_client(&password()).await.unwrap())
            .await
            .unwrap()
            .token;
        Credentials::Basic {
            user: String::new(),
            password,
        }
    };
    let (first, second, plain) = (
        start().await,
        start().await,
        as_client(&personal).await.unwrap(),
    );
    let login = as_client(&first).await.unwrap();
    assert_eq!(admin.tokens(&login, None).await.unwrap().len(), 3);
    assert!(
        admin.tokens(&plain, None).await.is_err()
            && admin
                .create_token(&plain, "ann", None, String::new())
                .await
                .is_err()
    );
    assert!(
        admin.login(&login).await.unwrap().token.is_empty(),
        "a login cannot renew itself"
    );
    assert!(
        admin.end_login(&login).await.unwrap().is_revoked
            && !admin.end_login(&plain).await.unwrap().is_revoked
    );
    assert!(as_client(&first).await.is_none() && as_client(&second).await.is_some());

    admin
        .set_password(OPERATOR, "ann", "a long password".to_owned())
        .await
        .unwrap();
    assert!(as_client(&second).await.is_none() && as_client(&personal).await.is_some());
    let third = start().await;
    fixture.jump(30 * DAY);
    assert!(as_client(&third).await.is_none());
}

/// After a use of the token, and `later` without one.
async fn warnings_after(lifetime: Duration, used_after: Duration, later: Duration) -> Vec<String> {
    let (fixture, admin, token) = with_token(lifetime).await;
    fixture.jump(used_after);
    log_in(&admin, &token).await.unwrap();
    fixture.pass(10).await;
    fixture.jump(later);
    let listed = admin.tokens(OPERATOR, None).await.unwrap();
    assert_eq!(listed[0].is_expired, used_after + later > lifetime);
    let findings = admin.findings(&fixture.registry()).await.unwrap();
    findings.cluster_warnings
}

#[tokio::test(start_paused = true)]
async fn a_long_lived_token_in_use_warns_two_weeks_ahead_and_after_its_end() {
    for (lifetime, used_after, later, verb) in [
        (90, 75, 0, None),
        (90, 75, 1, Some("expires")),
        (90, 70, 8, None),
        (90, 89, 2, Some("expired")),
        (90, 89, 8, None),
        (30, 29, 0, None),
        (31, 29, 0, Some("expires")),
    ] {
        let said = warnings_after(lifetime * DAY, used_after * DAY, later * DAY).await;
        let start = |verb| format!("a token of user:ann that was used this week {verb} at 2030-");
        let is_right = verb.map_or(said.is_empty(), |verb| {
            said.concat().starts_with(&start(verb))
        });
        assert!(is_right, "{lifetime} {used_after} {later}: {said:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_use_during_the_write_of_an_earlier_one_stays_pending() {
    let (_fixture, admin, token) = with_token(Duration::ZERO).await;
    log_in(&admin, &token).await.unwrap();
    let uses = admin.access.pending_token_uses(1);
    let (id, unix_ms) = uses[0].clone();
    admin.access.settle_token_uses(&[(id, unix_ms - 1)]);
    assert_eq!(admin.access.pending_token_uses(1), uses);
    admin.access.settle_token_uses(&uses);
    assert!(admin.access.pending_token_uses(1).is_empty());
}
