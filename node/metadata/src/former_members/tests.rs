//! Tests of which former members are watched, and for how long.

use super::*;
use crate::command::{Command, Tick};
use crate::testing::{World, random};

#[test]
fn a_removed_member_is_watched_for_thirty_days() {
    const TICK_MS: u64 = 20_000;
    let mut world = World::at_level(6);
    let removed = FormerMember {
        node_id: 4,
        grpc_address: "node-4:5100".to_owned(),
    };
    let mut former = record(&world.view).unwrap();
    former.members.push(removed.clone());
    world.apply(resource::put::<Former>(SINGLETON, former, None).unwrap());
    for sequence in 1..WATCHED_MS / TICK_MS {
        let tick = Command::Tick(Tick {
            previous_sequence: query::time(&world.view).unwrap().1,
            elapsed_ms: TICK_MS,
        });
        world.enter_unchecked(&crate::entry::Entry {
            request: None,
            ..random::entry(sequence, tick)
        });
    }
    assert_eq!(to_watch(&world.view).unwrap(), [removed]);
    world.pass_ms(TICK_MS);
    assert_eq!(to_watch(&world.view).unwrap(), []);
}
