//! Random commands over a small universe, so that they meet. The tests of this crate say what must hold of every sequence;
//! those of the floors above may apply the same ones.

mod gc;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use oci::{Digest, MediaType};

use crate::command::{
    AddPlacements, CloseTickets, Command, DeleteManifest, DeleteTag, DropPlacement, ManifestFacts,
    MountBlob, Placement, Precondition, PutManifest, RedeemToken, RenewTickets, ReportLost,
    SetReplication, Tick, TicketKind, TouchBlob, UnlinkBlob,
};
use crate::entry::Entry;
use crate::ids::{LogIndex, LogTime, NodeId, RequestId, TicketId, Timestamp};
use crate::memory::MemoryView;
use crate::query;
use crate::response::Response;
use crate::view::MetadataView;

use super::{commit, digest, initialize, open, reference, repository, tag};

/// One name is a prefix of another, and sorts around it.
pub(crate) const REPOSITORIES: [&str; 3] = ["a", "a/b", "a-b"];
/// What is picked from: mostly one repository, or nothing would ever meet.
const PICKED: [&str; 6] = ["a", "a", "a", "a", "a/b", "a-b"];
const TAGS: [&str; 3] = ["v1", "v10", "v"];
/// The last one is uploaded as a blob and pushed as a manifest.
const BLOBS: [&str; 5] = [
    "blob zero",
    "blob one",
    "blob two",
    "blob three",
    "manifest 0",
];
pub(crate) const MANIFESTS: [&str; 5] = [
    "manifest 0",
    "manifest 1",
    "manifest 2",
    "manifest 3",
    "manifest 4",
];

/// Sixteen bytes of choice: what to do, with what.
pub type Choice = (u8, [u8; 6]);

fn pick<'a>(from: &[&'a str], choice: u8) -> &'a str {
    from[usize::from(choice) % from.len()]
}

/// What the manifests say; now and then another media type and subject, as a newer parser might.
fn put_manifest(choice: [u8; 6]) -> PutManifest {
    let body = pick(&MANIFESTS, choice[0]);
    let named = |contents: &[&str]| contents.iter().map(|content| reference(content)).collect();
    let (blobs, manifests, subject): (&[&str], &[&str], _) = match body {
        "manifest 0" => (&BLOBS[..2], &[], None),
        "manifest 1" => (&BLOBS[1..3], &[], Some("never pushed")),
        "manifest 2" => (&[], &MANIFESTS[..2], None),
        "manifest 3" => (&[], &[], Some("manifest 0")),
        _ => (&BLOBS[3..], &MANIFESTS[2..3], None),
    };
    let is_other = choice[1].is_multiple_of(8);
    let tags: BTreeSet<&str> = TAGS
        .into_iter()
        .zip([1, 2, 4])
        .filter(|(_, bit)| choice[2] & bit != 0)
        .map(|(t, _)| t)
        .collect();
    PutManifest {
        repository: repository(pick(&PICKED, choice[3])),
        digest: digest(body),
        media_type: if is_other {
            MediaType::oci_index()
        } else {
            MediaType::oci_manifest()
        },
        body: Bytes::from_static(body.as_bytes()),
        facts: ManifestFacts {
            is_index: is_other,
            blobs: named(blobs),
            manifests: named(manifests),
            subject: subject.filter(|_| !is_other).map(digest),
            artifact_type: None,
            annotations: BTreeMap::from([("k".to_owned(), body.to_owned())]),
        },
        tags: tags.into_iter().map(tag).collect(),
        precondition: precondition(choice[4], choice[5]),
        allows_missing_manifests: choice[5] & 0x80 != 0,
        left_out: Vec::new(),
        host: String::new(),
        source_time: None,
    }
}

fn precondition(choice: u8, of: u8) -> Precondition {
    match choice % 8 {
        0 => Precondition::Matches(vec![digest(pick(&MANIFESTS, of))]),
        1 => Precondition::Exists,
        2 => Precondition::Absent,
        _ => Precondition::None,
    }
}

/// Turns choices into commands; knows the tickets that were opened.
#[derive(Debug, Default)]
pub struct Proposer {
    tickets: Vec<TicketId>,
}

impl Proposer {
    fn ticket(&self, choice: u8) -> TicketId {
        let recent = self.tickets.len().saturating_sub(4);
        let recent = &self.tickets[recent..];
        recent
            .get(usize::from(choice) % recent.len().max(1))
            .copied()
            .unwrap_or(TicketId::from_u64(u64::from(choice)))
    }

    /// Takes note of the answer to a command.
    pub fn observe(&mut self, response: &Response) {
        match response {
            Response::TicketsOpened { first, .. } => self.tickets.push(*first),
            Response::BlobCommitted { repair_ticket } => self.tickets.extend(repair_ticket),
            _ => {}
        }
    }

    /// What to propose next, in this order.
    pub fn commands(&self, view: &MemoryView, (kind, choice): Choice) -> Vec<Command> {
        let [a, b, c, ..] = choice;
        let (repository, node) = (repository(pick(&PICKED, a)), NodeId(u64::from(c % 4) + 1));
        let (blob, manifest) = (digest(pick(&BLOBS, b)), digest(pick(&MANIFESTS, b)));
        match kind % 48 {
            0..=6 => vec![self.cluster_command(kind % 48, choice)],
            32..=43 => vec![gc::command(view, kind % 48, choice)],
            44..=47 => vec![rules::command(view, kind % 48, choice)],
            7..=13 => self.commit(view, choice),
            14 => vec![Command::MountBlob(MountBlob {
                from: (c % 2 == 0).then(|| self::repository(pick(&PICKED, choice[3]))),
                repository,
                digest: blob,
            })],
            15 => vec![Command::TouchBlob(TouchBlob {
                repository,
                digest: blob,
            })],
            16 => vec![Command::UnlinkBlob(UnlinkBlob {
                repository,
                digest: blob,
            })],
            17..=23 => vec![Command::PutManifest(put_manifest(choice))],
            24 => vec![Command::DeleteManifest(DeleteManifest {
                repository,
                digest: manifest,
            })],
            25 => {
                let (tag, precondition) = (tag(pick(&TAGS, b)), precondition(c, choice[3]));
                vec![Command::DeleteTag(DeleteTag {
                    repository,
                    tag,
                    precondition,
                })]
            }
            26 | 27 => self.add_placement(view, node, blob, choice),
            28 => vec![Command::DropPlacement(DropPlacement { node, digest: blob })],
            29 => vec![Command::ReportLost(ReportLost {
                node,
                digest: blob,
                is_gone: a % 2 == 0,
            })],
            30 => ticks(view, 1, u64::from(a) * 100),
            _ => ticks(view, if a % 8 == 0 { 32 } else { 2 }, 20_000),
        }
    }

    fn cluster_command(&self, kind: u8, [a, b, _, d, ..]: [u8; 6]) -> Command {
        match kind {
            0 => initialize(3, 2),
            1 => Command::SetReplication(SetReplication {
                copies: u32::from(a % 4),
                write_copies: u32::from(b % 3),
            }),
            2 => rules::register(a, b),
            3 if a.is_multiple_of(16) => open(TicketKind::Export, 1),
            3 => open(TicketKind::Upload, u32::from(b % 3)),
            4 => open(TicketKind::Repair, u32::from(b % 3)),
            5 => Command::RenewTickets(RenewTickets {
                tickets: vec![self.ticket(d)],
                ttl_ms: 300_000,
            }),
            _ if a.is_multiple_of(4) => Command::RedeemToken(RedeemToken {
                token: u64::from(b % 2),
                expires_at: LogTime(u64::from(d % 4) * 1_000_000),
                disk_id: format!("disk {}", a % 8),
                address: "anywhere".to_owned(),
            }),
            _ => Command::CloseTickets(CloseTickets {
                tickets: vec![self.ticket(d)],
            }),
        }
    }

    /// Mostly a ticket opened for the purpose, sometimes one that may be used up or of another kind.
    fn opening(
        &self,
        view: &MemoryView,
        kind: TicketKind,
        choice: u8,
    ) -> (TicketId, Option<Command>) {
        if choice.is_multiple_of(4) {
            (self.ticket(choice / 4), None)
        } else {
            (
                TicketId::new(LogIndex(view.applied().0 + 1), 0),
                Some(open(kind, 1)),
            )
        }
    }

    fn commit(&self, view: &MemoryView, [a, b, c, d, e, f]: [u8; 6]) -> Vec<Command> {
        let (ticket, open) = self.opening(view, TicketKind::Upload, d);
        let holders = [u64::from(c % 4) + 1, u64::from(e % 3) + 1];
        let mut commit = commit(ticket, pick(&PICKED, a), pick(&BLOBS, b), &holders);
        commit.stragglers = u32::from(f % 3);
        commit.size_bytes += u64::from(f.is_multiple_of(16));
        open.into_iter()
            .chain([Command::CommitBlob(commit)])
            .collect()
    }

    fn add_placement(
        &self,
        view: &MemoryView,
        node: NodeId,
        digest: Digest,
        choice: [u8; 6],
    ) -> Vec<Command> {
        let (ticket, open) = self.opening(view, TicketKind::Repair, choice[3]);
        let placement = |node| Placement {
            ticket,
            node,
            digest,
        };
        let neighbour = NodeId(u64::from(choice[4] % 4) + 1);
        let add = Command::AddPlacements(AddPlacements {
            placements: vec![placement(node), placement(neighbour)],
        });
        open.into_iter().chain([add]).collect()
    }
}

fn ticks(view: &MemoryView, count: u64, elapsed_ms: u64) -> Vec<Command> {
    let (_, last) = query::time(view).unwrap();
    let tick = |n| {
        Command::Tick(Tick {
            previous_sequence: last + n,
            elapsed_ms,
        })
    };
    (0..count).map(tick).collect()
}

/// A cluster of four nodes in two regions, before anything is stored.
pub fn first_commands() -> Vec<Command> {
    vec![
        initialize(3, 2),
        rules::register_in(1, "eu"),
        rules::register_in(2, "eu"),
        rules::register_in(3, "us"),
        rules::register_in(4, "us"),
    ]
}

/// The entry of a command that is proposed as number `sequence`.
pub fn entry(sequence: u64, command: Command) -> Entry {
    Entry {
        proposed_at: Timestamp(sequence),
        subject: format!("user {}", sequence % 3),
        request: Some(RequestId {
            node: NodeId(1),
            boot: sequence % 2,
            sequence,
        }),
        command,
    }
}
