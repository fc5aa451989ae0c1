//! What edges cost, on virtual time.
#![cfg(feature = "enabled")]

use std::time::Duration;

#[test]
#[ignore = "slow: simulates nine nodes"]
fn edges_are_cheap_when_idle_and_hold_nobody_up_when_they_leave_or_return() -> anyhow::Result<()> {
    const EDGES: u8 = 6;
    let costs = simulation::edges::run(EDGES)?;
    // For each voter: reads and pings. From the leader: entries and heartbeats.
    assert!(costs.edge.connections <= 3 * 2 + 2, "{costs}");
    assert!(costs.edge.megabytes_per_day < 100, "{costs}");
    let between_voters = 2 * 10;
    let most = between_voters + 4 * usize::from(EDGES);
    assert!(costs.leader.connections <= most, "{costs}");
    // In simulated time, which no machine changes.
    assert!(costs.health < Duration::from_secs(1), "{costs}");
    assert!(
        costs.mass_return.longest_push < Duration::from_secs(1),
        "{costs}"
    );
    Ok(())
}
