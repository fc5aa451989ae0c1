//! A bucket that fails, hangs or is slow.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::Stage;
use crate::proxy::Weather;
use crate::report::Check;
use ::tests::rng::Rng;

/// Several times the check's interval and timeout.
const NOTICE_TIME: Duration = Duration::from_secs(90);

/// Lasts until `health` names the bucket.
pub(super) fn fail(stage: &Stage<'_>, rng: &mut Rng) -> Result<String> {
    let (outside, is_cut, started) = (
        stage.outside.context("this fault needs --wide")?,
        rng.percent(50),
        Instant::now(),
    );
    outside.set_weather(Weather {
        is_cut,
        reset_per_mille: if is_cut { 0 } else { 1000 },
        ..Weather::default()
    });
    while !stage
        .cluster
        .ask(stage.any(rng), &["health"])
        .1
        .contains("job bucket is failing")
    {
        if started.elapsed() > NOTICE_TIME {
            stage
                .report
                .found(Check::Health, "health does not name the failing bucket");
            break;
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    outside.set_weather(Weather::default());
    Ok(format!(
        "the bucket {}",
        if is_cut {
            "hangs"
        } else {
            "resets every connection"
        }
    ))
}

pub(super) fn slow(stage: &Stage<'_>, rng: &mut Rng) -> Result<String> {
    let (outside, delay_ms) = (
        stage.outside.context("this fault needs --wide")?,
        rng.range(100, 1500),
    );
    outside.set_weather(Weather {
        delay_ms: (delay_ms / 2, delay_ms),
        bytes_per_second: 2 << 20,
        reset_per_mille: 10,
        ..Weather::default()
    });
    stage.hold(Duration::from_millis(rng.range(5_000, 15_000)));
    outside.set_weather(Weather::default());
    Ok(format!("the bucket is up to {delay_ms} ms away"))
}
