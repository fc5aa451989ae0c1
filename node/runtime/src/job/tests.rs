use std::future::{pending, ready};
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::timeout;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);
const DONE: Result<(), &str> = Ok(());
const FAILED: Result<(), &str> = Err("503");

#[tokio::test(start_paused = true)]
async fn failures_back_off_and_count_once_they_last() {
    let (work, started) = (Shutdown::new(), Instant::now());
    let mut job = Job::new(&work, "sync:in", "sync", HOUR);
    let status = || work.jobs().list().remove(0);
    while started.elapsed() < TOLERANCE {
        assert!(!status().is_failing);
        job.run(ready(FAILED)).await;
    }
    assert!(
        status().is_failing && (7..12).contains(&status().failures),
        "{:?}",
        status()
    );
    job.run(ready(DONE)).await;
    assert_eq!(
        (
            status().is_failing,
            status().failures,
            status().last_error.unwrap().1.as_str()
        ),
        (false, 0, "503")
    );
    let succeeded = Instant::now();
    job.run(ready(DONE)).await;
    assert_eq!(succeeded.elapsed(), HOUR);
    drop(job);
    assert_eq!(work.jobs().list(), []);
}

#[tokio::test(start_paused = true)]
async fn progress_resets_the_back_off() {
    let mut job = Job::new(&Shutdown::new(), "sync:in", "sync", HOUR);
    let progress = job.progress();
    for _ in 0..12 {
        job.run(ready(FAILED)).await;
    }
    let advance = async {
        progress.succeeded();
        FAILED
    };
    job.run(advance).await;
    let failed = Instant::now();
    job.run(ready(FAILED)).await;
    assert!(failed.elapsed() <= RETRY.0, "{:?}", failed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_signal_ends_one_pause_even_if_it_came_during_a_run() {
    let (signal, started) = (Arc::new(Notify::new()), Instant::now());
    let mut job = Job::new(&Shutdown::new(), "scrub", "scrub", HOUR).woken_by(signal.clone());
    job.observe(async { signal.notify_one() }).await;
    job.observe(async {}).await;
    assert_eq!(started.elapsed(), Duration::ZERO);
    job.observe(async {}).await;
    assert_eq!(started.elapsed(), HOUR);
}

#[tokio::test(start_paused = true)]
async fn a_leaders_job_waits_for_leadership_and_ends_with_it() {
    let (work, leads) = (Shutdown::new(), Arc::new(AtomicBool::new(false)));
    let read = leads.clone();
    let mut job = Job::new(&work, "retention", "retain", HOUR)
        .on_leader(move || read.load(Ordering::SeqCst))
        .delayed()
        .critical();
    assert!(timeout(2 * HOUR, job.run(ready(DONE))).await.is_err());
    assert_eq!(work.jobs().list(), []);
    leads.store(true, Ordering::SeqCst);
    let elected = Instant::now();
    job.run(ready(FAILED)).await;
    assert_eq!(
        (elected.elapsed(), work.jobs().list()[0].is_failing),
        (HOUR, true)
    );
    let deposed = async {
        leads.store(false, Ordering::SeqCst);
        pending::<Result<(), &str>>().await
    };
    assert_eq!(
        (job.run(deposed).await, work.jobs().list()),
        (None, Vec::new())
    );
}

#[tokio::test(start_paused = true)]
async fn a_failure_without_a_quorum_is_neither_a_failure_nor_a_success() {
    let (work, has_quorum) = (Shutdown::new(), Arc::new(AtomicBool::new(false)));
    let read = has_quorum.clone();
    let mut job = Job::new(&work, "trim", "trim", HOUR)
        .critical()
        .needing_quorum(move || read.load(Ordering::SeqCst));
    let status = || work.jobs().list().remove(0);
    let before = status();
    job.run(ready(FAILED)).await;
    assert_eq!(status(), before);
    has_quorum.store(true, Ordering::SeqCst);
    job.run(ready(FAILED)).await;
    assert!(status().is_failing);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_nothing_wakes_hangs_and_a_long_one_does_not() {
    let work = Shutdown::new();
    let mut job = Job::new(&work, "gc", "collect", HOUR).on_leader(|| true);
    let hung_for = || work.jobs().list()[0].hung_for;
    let busy = async {
        for _ in 0..600 {
            sleep(Duration::from_secs(60)).await;
        }
        DONE
    };
    let watch = async |hours| {
        for _ in 0..hours * 60 {
            sleep(Duration::from_secs(60)).await;
            work.jobs().announce_change();
        }
        hung_for()
    };
    assert_eq!(tokio::join!(job.run(busy), watch(9)).1, None);
    tokio::select! {
        _ = job.run(pending::<Result<(), &str>>()) => unreachable!(),
        hung = watch(3) => assert_eq!(hung, Some(2 * HOUR)),
    }
    assert_eq!(hung_for(), None);
}

#[tokio::test]
async fn a_fleeting_job_is_listed_for_a_while_after_each_failure() {
    let time = crate::ManualClock::new(0);
    let work = Shutdown::with_clock(time.clock());
    let job = Job::new(&work, "upstream:hub", "fetch", Duration::ZERO).fleeting();
    for _ in 0..2 {
        job.progress().stalled("fetch", "refused");
        for listed in [1, 0] {
            time.advance(Duration::from_mins(10));
            assert_eq!(work.jobs().list().len(), listed);
        }
    }
}
