//! Wall clocks that jump while the processes run.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use super::Stage;
use crate::cluster::node::Node;
use crate::http;
use ::tests::rng::Rng;

/// The last jump, and how far ahead the node must then be seen. It is one forward: a node tells its time with each answer
/// (`Date`), but tells the same one again after a jump back.
const LAST: (&str, i64) = ("+1h", 1_800);
/// How long that may take; it is a second or two unless the machine is busy.
const SEEN_TIME: Duration = Duration::from_secs(120);

pub(super) fn jump(stage: &Stage<'_>, rng: &mut Rng) -> Result<String> {
    let (name, victims) = stage.victims(rng);
    let nodes = victims.iter().map(|id| stage.cluster.node(*id));
    let nodes: Vec<&Node> = nodes.collect();
    let set = |time: &str| nodes.iter().try_for_each(|node| node.set_clock(time));
    let mut jumps = Vec::new();
    for _ in 0..rng.range(1, 4) {
        let jump = *rng.pick(&["+3650d", "-3650d", "+1h", "-1h", "+90s", "-5s"]);
        set(jump)?;
        jumps.push(jump);
        stage.hold(Duration::from_millis(rng.range(2_500, 5_000)));
    }
    set(LAST.0)?;
    let seen = nodes.iter().try_for_each(|node| wait_seen(node));
    set("+0")?;
    seen?;
    Ok(format!(
        "clock of {name}: {}, and {}, which was seen",
        jumps.join(", "),
        LAST.0
    ))
}

/// Waits until the node tells another time than ours. A program that ignores libfaketime, as a static one does, never will.
fn wait_seen(node: &Node) -> Result<()> {
    let deadline = Instant::now() + SEEN_TIME;
    loop {
        let last = match seconds_ahead(node) {
            Ok(ahead) if ahead > LAST.1 => return Ok(()),
            Ok(ahead) => format!("it is {ahead} s ahead"),
            Err(error) => format!("{error:#}"),
        };
        let id = node.id;
        ensure!(
            Instant::now() < deadline,
            "the clock of node {id} does not move: {last}"
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// How far the clock of a node is ahead of ours.
fn seconds_ahead(node: &Node) -> Result<i64> {
    let request = http::Request {
        method: "GET",
        path: "/healthz",
        ..http::Request::default()
    };
    let answer = http::send(node.http, &request).map_err(|failure| anyhow!("{failure:?}"))?;
    let date = answer.header("date").context("an answer without a Date")?;
    Ok(unix_seconds(date)? - unix_seconds("now")?)
}

/// As the program `date` reads it.
fn unix_seconds(date: &str) -> Result<i64> {
    let read = Command::new("date")
        .args(["+%s", "--date", date])
        .output()?;
    let seconds = String::from_utf8_lossy(&read.stdout);
    let seconds = seconds.trim().parse::<i64>();
    seconds.with_context(|| format!("date cannot read {date:?}"))
}

#[cfg(test)]
mod tests {
    use super::unix_seconds;

    #[test]
    fn the_date_of_an_answer_is_read() {
        let seconds = unix_seconds("Sun, 06 Nov 1994 08:49:37 GMT");
        assert_eq!(seconds.unwrap(), 784_111_777);
        assert!(unix_seconds("no date").is_err());
    }
}
