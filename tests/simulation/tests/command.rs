//! The command `simulate`, on small plans.
#![cfg(feature = "enabled")]

use std::process::Command;

use anyhow::Result;

/// The exit code and all output of a replay.
fn replay(stored: &str, arguments: &[&str]) -> Result<(Option<i32>, String)> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("mine.json");
    std::fs::write(&path, stored)?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_simulate"));
    let output = command
        .args(["--no-shrink", "--replay"])
        .arg(path)
        .args(arguments)
        .output()?;
    Ok((
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

fn plan(keys: &str) -> String {
    format!(r#"{{"plan": {{{keys}}}}}"#)
}

#[test]
fn all_runs_of_a_plan_send_the_same_number_of_bytes() -> Result<()> {
    let stored = plan(
        r#""machines": [{}, {}, {}], "steps": [[0, {"kill": 0}], [3, {"start": 0}], [3, {"burst": 1}]]"#,
    );
    let counts = || {
        replay(&stored, &[]).map(|(_, text)| {
            assert!(text.contains("checks only safety"), "{text}");
            text.lines()
                .find(|line| line.contains("bytes sent"))
                .map(str::to_owned)
        })
    };
    // At once, since runs on one machine must not disturb each other.
    let all = std::thread::scope(|scope| {
        let runs = [(); 4].map(|()| scope.spawn(counts));
        runs.map(|run| run.join().expect("the run ends"))
    });
    let all = all.into_iter().collect::<Result<Vec<_>>>()?;
    assert!(all[0].is_some());
    assert!(all.iter().all(|one| *one == all[0]), "{all:?}");
    Ok(())
}

#[test]
fn the_verdict_names_the_plan_and_what_was_left_out() -> Result<()> {
    let steps = r#"[0, {"link": ["rest", {"machine": 1}, "cut"]}], [0, {"lose-region": 3}], [0, {"fill-disk": 0}], [0, "judge"]"#;
    let (code, text) = replay(
        &plan(&format!(r#""machines": [{{}}, {{}}], "steps": [{steps}]"#)),
        &["--log", "simulation=warn"],
    )?;
    assert_eq!(code, Some(0), "{text}");
    assert!(
        text.starts_with("mine: ")
            && text.contains("passed; not judged: no push is promised 1; skipped steps 1\n"),
        "{text}"
    );
    assert!(
        !text.contains(" 0.000 "),
        "the log's time counts from the start: {text}"
    );
    Ok(())
}

#[test]
fn a_cluster_that_takes_no_push_has_not_healed() -> Result<()> {
    let (code, text) = replay(
        &plan(r#""machines": [{}], "planted": "lost-uploads", "steps": [[0, "heal"]]"#),
        &[],
    )?;
    assert_eq!(
        (code, text.contains("convergence/healing")),
        (Some(1), true),
        "{text}"
    );
    Ok(())
}

#[test]
fn bad_input_is_no_finding() -> Result<()> {
    let ruled = |team: &str, regions: &str| {
        plan(&format!(
            r#""machines": [{{}}], "rules": [{{"team": "{team}", "regions": [{regions}], "per_region": false}}]"#
        ))
    };
    let misspelt =
        r#"{"symptom": {"rule": "truth/ready", "during": ["off"]}, "plan": {"machines": [{}]}}"#;
    for (stored, arguments, expected) in [
        (
            ruled("payments", "0"),
            &[][..],
            "the teams are team, home, shop",
        ),
        (
            ruled(
                "home",
                r#"0], "per_region": true}, {"team": "home", "regions": [0"#,
            ),
            &[],
            "home has two rules",
        ),
        (ruled("home", ""), &[], "names no region"),
        (ruled("home", "1"), &[], "without a holder"),
        (
            plan(r#""machines": [{}], "steps": [[0, {"burst": 1000000}]]"#),
            &[],
            "at most 200",
        ),
        (
            plan(r#""machines": [{"zone": 4}]"#),
            &[],
            "there is no zone 4",
        ),
        (
            plan(r#""machines": [{}], "mutant": "x""#),
            &[],
            "the mutants are unstored-copy, ",
        ),
        (misspelt.to_owned(), &[], "expected one of `corrupt`, `cut`"),
        (ruled("home", "0"), &["--log", "a=b=c"], "--log"),
    ] {
        let (code, text) = replay(&stored, arguments)?;
        assert_eq!((code, text.contains(expected)), (Some(2), true), "{text}");
    }
    Ok(())
}
