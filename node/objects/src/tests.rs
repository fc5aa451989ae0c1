//! The client against an S3 server on loopback, whose responses each test chooses.

use std::assert_matches;
use std::sync::Mutex;

use futures::TryStreamExt as _;
use object_store::ObjectStoreExt as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::*;

const CONTENT: &str = "0123456789";

fn response(status: u16, headers: &str, length: usize, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\nETag: \"1\"\r\n{headers}\r\n{body}"
    )
}

fn refusal(status: u16, code: &str) -> Option<String> {
    refusal_with_headers(status, code, "")
}

fn refusal_with_headers(status: u16, code: &str, headers: &str) -> Option<String> {
    let body = format!("<Error><Code>{code}</Code><Request>token</Request></Error>");
    Some(response(status, headers, body.len(), &body))
}

/// A bucket with the objects `p/a` and `p/b`.
fn intact(head: &str) -> String {
    let range = head.split_once("range: bytes=").map(|(_, rest)| {
        let (first, last) = rest.lines().next().unwrap().split_once('-').unwrap();
        (first.parse::<usize>().unwrap(), last.parse().unwrap_or(9))
    });
    if head.contains("list-type=2") {
        let entry = |key| {
            format!(
                "<Contents><Key>{key}</Key><Size>10</Size><LastModified>2030-01-01T00:00:00Z</LastModified></Contents>"
            )
        };
        let body = format!(
            "<?xml version=\"1.0\"?>\n<ListBucketResult>{}{}</ListBucketResult>",
            entry("p/a"),
            entry("p/b")
        );
        response(200, "", body.len(), &body)
    } else if head.contains("/p/none") {
        refusal(404, "NoSuchKey").unwrap()
    } else if let Some((first, last)) = range {
        let header = format!("Content-Range: bytes {first}-{last}/10\r\n");
        response(206, &header, last + 1 - first, &CONTENT[first..=last])
    } else {
        response(200, "", 10, CONTENT)
    }
}

/// `fault` gets the request's head in lower case.
async fn client(
    more: &[(&str, &str)],
    mut fault: impl FnMut(&str) -> Option<String> + Send + 'static,
) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut head) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut head).await.unwrap_or(0) > 2 {}
            let head = head.to_lowercase();
            if let Some((_, rest)) = head.split_once("content-length: ") {
                let mut body = vec![0; rest.lines().next().unwrap().parse().unwrap()];
                stream.read_exact(&mut body).await.unwrap();
            }
            let response = fault(&head).unwrap_or_else(|| intact(&head));
            drop(stream.write_all(response.as_bytes()).await);
        }
    });
    let own = [
        ("endpoint", "{url}"),
        ("access_key_id", "key"),
        ("secret_access_key", "secret"),
    ];
    let settings = own.iter().chain(more);
    let settings = settings.map(|(key, value)| ((*key).into(), value.replace("{url}", &url)));
    Client::open(&Options {
        url: "s3://images/p".to_owned(),
        settings: settings.collect(),
        ca_file: None,
        profile: Profile::Node,
        observer: Some(Observer {
            started: |operation, _| {
                Box::new(move |failure| SEEN.lock().unwrap().push((operation, failure)))
            },
            sent: drop,
            received: drop,
        }),
    })
    .unwrap()
}

static SEEN: Mutex<Vec<(&str, Option<Failure>)>> = Mutex::new(Vec::new());

async fn read(client: &Client, key: &str) -> std::result::Result<String, Failure> {
    let whole = async {
        let object = client.read(&key.into(), 0).await?;
        object.bytes.try_collect::<Vec<_>>().await
    };
    let pieces = whole.await.map_err(|error| Failure::of(&error))?;
    Ok(String::from_utf8(pieces.concat()).unwrap())
}

#[tokio::test]
async fn a_failure_of_one_object_is_told_from_a_failure_of_the_store() {
    let cases = [
        ("p/none", "never", 0, "", Failure::Absent),
        ("p/none", "/p/none", 403, "AccessDenied", Failure::Absent),
        ("p/a", "/p/a", 503, "SlowDownRead", Failure::Unreadable),
        ("p/a", "/p/a", 404, "NoSuchKey", Failure::Unreadable),
        (
            "p/a",
            "/p/a",
            403,
            "InvalidObjectState",
            Failure::Unreadable,
        ),
        ("p/a", "/p/", 403, "InvalidObjectState", Failure::Unreadable),
        ("p/a", "/p/", 409, "BlobArchived", Failure::Unreadable),
        ("p/a", "/p/a", 503, "SlowDown", Failure::Throttled),
        ("p/a", "/", 429, "", Failure::Throttled),
        ("p/a", "/", 403, "AccessDenied", Failure::Denied),
        ("p/a", "/p/", 403, "AccessDenied", Failure::Denied),
        ("p/a", "/", 503, "SlowDownRead", Failure::Down),
        ("p/a", "/p/", 503, "SlowDownRead", Failure::Down),
        ("p/a", "/", 404, "NoSuchBucket", Failure::Down),
        ("p/a", "/p/", 404, "", Failure::Down),
    ];
    let checks = cases.map(|(key, at, status, code, expected)| async move {
        let fault = move |head: &str| refusal(status, code).filter(|_| head.contains(at));
        let found = read(&client(&[], fault).await, key).await;
        assert_eq!(found, Err(expected), "{status} {code} at {at}");
    });
    futures::future::join_all(checks).await;
    for seen in [("get", Some(Failure::Throttled)), ("list", None)] {
        assert!(SEEN.lock().unwrap().contains(&seen), "{seen:?}");
    }
}

#[tokio::test]
async fn only_throttling_makes_a_read_wait_for_retry_after() {
    let pausing = |code: &str, seconds: u64| {
        refusal_with_headers(503, code, &format!("Retry-After: {seconds}\r\n"))
    };
    for (at, expected) in [("/p/a", Failure::Unreadable), ("/", Failure::Down)] {
        let fault = move |head: &str| pausing("SlowDownRead", 60).filter(|_| head.contains(at));
        let client = client(&[], fault).await;
        let found = tokio::time::timeout(Duration::from_secs(50), read(&client, "p/a")).await;
        assert_eq!(found, Ok(Err(expected)));
    }
    let mut once = pausing("SlowDown", 1);
    let client = client(&[], move |_| once.take()).await;
    let started = Instant::now();
    assert_eq!(read(&client, "p/a").await.as_deref(), Ok(CONTENT));
    assert!(started.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn a_page_is_an_outage_and_never_an_object_or_an_empty_listing() {
    let html = "Content-Type: text/html\r\n";
    for (body, at) in [
        ("<!DOCTYPE html><html><body>Log in</body></html>", "/"),
        ("<html><body>Log in</body></html>", "/p/a"),
        ("", "/"),
    ] {
        let page = move |head: &str| {
            head.contains(at)
                .then(|| response(200, html, body.len(), body))
        };
        let client = client(&[], page).await;
        assert_eq!(read(&client, "p/a").await, Err(Failure::Down), "{body}");
        let listed = client.objects.list_with_delimiter(None).await;
        assert_eq!(listed.is_err(), at == "/", "{body}");
    }
    let guessed = move |head: &str| {
        head.contains("/p/a")
            .then(|| response(200, html, 10, CONTENT))
    };
    let found = read(&client(&[], guessed).await, "p/a").await;
    assert_eq!(found.as_deref(), Ok(CONTENT));
}

#[test]
fn only_garages_quota_makes_a_denial_mean_full() {
    for (message, expected) in [
        ("Forbidden: Bucket size quota is reached, maximum", true),
        ("Forbidden: Object quota is reached, maximum", true),
        ("Forbidden: Operation is not allowed for this key.", false),
        ("Access Denied", false),
    ] {
        let body = format!("<Error><Code>AccessDenied</Code><Message>{message}</Message></Error>");
        let refusal = Refusal::new(http::StatusCode::FORBIDDEN, &body);
        assert_eq!(refusal.is_full(), expected, "{message}");
    }
}

#[tokio::test]
async fn a_full_store_is_named_and_not_asked_again() {
    for (status, code) in [(507, "XMinioStorageFull"), (403, "QuotaExceeded")] {
        let mut once = refusal(status, code);
        let client = client(&[], move |_| once.take()).await;
        let error = client.objects.put(&"p/a".into(), "x".into()).await;
        assert!(describe(&error.unwrap_err()).starts_with("the store is full"));
    }
}

#[tokio::test]
async fn an_outage_of_any_length_never_looks_like_damage() {
    let checks = (0..3).flat_map(|start| (1..20).map(move |length| start..start + length));
    let checks = checks.map(|outage| async move {
        let (mut count, failing) = (0.., outage.clone());
        let fault = move |_: &str| {
            refusal(500, "InternalError").filter(|_| failing.contains(&count.next().unwrap()))
        };
        let found = read(&client(&[], fault).await, "p/a").await;
        assert_matches!(
            found.as_deref(),
            Ok(CONTENT) | Err(Failure::Down),
            "{outage:?}: {found:?}"
        );
    });
    futures::future::join_all(checks).await;
}

#[tokio::test]
async fn bad_backends_behind_a_round_robin_never_look_like_damage() {
    let balancers = (2..5).flat_map(|backends| (0..backends).map(move |good| (backends, good)));
    let checks = balancers.map(|(backends, good)| async move {
        let mut count = 0..;
        let fault =
            move |_: &str| refusal(503, "").filter(|_| count.next().unwrap() % backends != good);
        let found = read(&client(&[], fault).await, "p/a").await;
        assert_ne!(found, Err(Failure::Unreadable), "{good} of {backends}");
    });
    futures::future::join_all(checks).await;
}

#[tokio::test]
async fn a_download_resumes_unless_its_rest_is_unreadable() {
    for (is_rotten, expected) in [(false, Ok(CONTENT)), (true, Err(&Failure::Unreadable))] {
        let fault = move |head: &str| match (head.contains("/p/a"), head.contains("range")) {
            (true, false) => Some(response(200, "", 10, &CONTENT[..4])),
            (true, true) if is_rotten => refusal(503, "SlowDownRead"),
            _ => None,
        };
        let found = read(&client(&[], fault).await, "p/a").await;
        assert_eq!(found.as_deref(), expected);
    }
}

#[tokio::test]
async fn object_lock_gets_its_checksum_or_the_error_names_the_setting() {
    let locked =
        |head: &str| refusal(400, "InvalidRequest").filter(|_| !head.contains("x-amz-checksum-"));
    let path = Path::from("p/a");
    let plain = client(&[], locked).await;
    let text = describe(&plain.objects.put(&path, "x".into()).await.unwrap_err());
    assert!(
        text.contains("AWS_CHECKSUM_ALGORITHM") && !text.contains("token"),
        "{text}"
    );
    let checked = client(&[("checksum_algorithm", "sha256")], locked).await;
    checked.objects.put(&path, "x".into()).await.unwrap();
}

#[tokio::test]
async fn requests_go_through_the_proxy() {
    let settings = [("endpoint", "http://127.0.0.1:1"), ("proxy_url", "{url}")];
    let proxied = client(&settings, |_| None).await;
    assert_eq!(read(&proxied, "p/a").await.as_deref(), Ok(CONTENT));
}

#[tokio::test(start_paused = true)]
async fn an_upload_times_out_only_when_it_stops_moving() {
    for (pause_s, expected) in [(59, Some(())), (61, None)] {
        let (note, moved) = watch::channel(Instant::now());
        let upload = async {
            for _ in 0..100 {
                sleep(Duration::from_secs(pause_s)).await;
                note.send_replace(Instant::now());
            }
        };
        let outcome = transport::while_moving(upload, moved, Duration::from_secs(60)).await;
        assert_eq!(outcome, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_buffers_take_at_once_has_time_to_leave_them() {
    for (length, seconds, is_slow, expected) in [
        (7 << 20, 74, false, Some(())),
        (7 << 20, 490, false, None),
        (7 << 20, 490, true, Some(())),
        (1000, 61, false, None),
    ] {
        let (_note, moved) = watch::channel(Instant::now());
        let limit = Duration::from_secs(60) + transport::drain_time(length, is_slow);
        let upload = sleep(Duration::from_secs(seconds));
        assert_eq!(
            transport::while_moving(upload, moved, limit).await,
            expected,
            "{length} bytes in {seconds} s"
        );
    }
}

#[tokio::test]
async fn a_page_means_neither_that_an_object_is_lost_nor_that_it_is_deleted() {
    for (status, page) in [(404, "<html>"), (404, "<!DOCTYPE html>"), (200, "<HTML>")] {
        let fault = move |head: &str| {
            let is_hit = (status == 404 || head.starts_with("delete")) && !head.contains("/p/b");
            (is_hit && !head.contains("list-type")).then(|| response(status, "", page.len(), page))
        };
        let client = client(&[], fault).await;
        let deleted = client.objects.delete(&"p/a".into()).await;
        assert_eq!(Failure::of(&deleted.unwrap_err()), Failure::Down);
        assert_eq!(read(&client, "p/none").await, Err(Failure::Absent));
        if status == 404 {
            assert_eq!(read(&client, "p/a").await, Err(Failure::Down));
        }
    }
}

#[tokio::test]
async fn only_the_stores_own_404_counts_against_a_listed_object() {
    for page in ["", "404 page not found", r#"{"message": "no route"}"#] {
        let fault = move |head: &str| {
            let is_hit = head.contains("/p/a") || head.contains("/p/none");
            is_hit.then(|| response(404, "", page.len(), page))
        };
        let client = client(&[], fault).await;
        assert_eq!(read(&client, "p/a").await, Err(Failure::Down), "{page}");
        assert_eq!(read(&client, "p/none").await, Err(Failure::Absent));
    }
}

#[test]
fn a_login_in_the_url_is_refused_and_not_repeated() {
    for url in [
        "s3://KEY:SEC@images/p",
        "s3://KEY:SEC/RET@images/p",
        "s3://images/p?secret_access_key=SEC",
    ] {
        let options = Options {
            url: url.to_owned(),
            settings: Vec::new(),
            ca_file: None,
            profile: Profile::Command,
            observer: None,
        };
        let text = describe(&Client::open(&options).err().unwrap());
        assert!(text.contains("no login") && !text.contains("SEC"), "{text}");
    }
    input::cloud::require_no_login("s3://images/a@b").unwrap();
}
