//! Tickets for copies that are made outside an upload. Whoever finds none opens a block of them for all who follow, so most
//! copies wait for no log entry before they are pinned.

use metadata::command::{Command, OpenTickets, TicketKind};
use metadata::ids::{LogTime, TICKETS_PER_ENTRY, TicketId};
use metadata::response::Response;
use metadata::{log, query};
use oci::Digest;
use parking_lot::{Mutex, MutexGuard};

use crate::{Replication, state};

/// Reading a blob of this size from a slow disk can outlast an ordinary repair ticket.
const HUGE_BLOB_BYTES: u64 = 1 << 30;
/// The lifetime of the ticket for a huge blob. After a crash, the long lifetime only delays the removal of an unused file.
const HUGE_BLOB_TTL_MS: u64 = 24 * 3_600_000;

/// The repair tickets of this node that no copy uses yet.
#[derive(Default)]
pub(crate) struct RepairTickets {
    /// Held while a block is opened: those who come meanwhile take theirs from it.
    turn: tokio::sync::Mutex<()>,
    stock: Mutex<Stock>,
}

#[derive(Default)]
struct Stock {
    free: Vec<TicketId>,
    /// A tenth of their time is over then. What is left is for the copy: a large one that is here already is read first.
    fresh_until: LogTime,
    /// Blocks that the log did not open.
    failures: u64,
}

impl RepairTickets {
    fn stock(&self) -> MutexGuard<'_, Stock> {
        self.stock.lock()
    }

    fn take(&self, now: LogTime) -> Option<TicketId> {
        let mut stock = self.stock();
        if now > stock.fresh_until {
            // They are left to expire.
            stock.free.clear();
        }
        stock.free.pop()
    }
}

impl Replication {
    /// A ticket for one copy of this node, which pins it first and counts it then; `None` when the log gives none.
    /// One that is not used has to be closed, or expires.
    pub async fn repair_ticket(&self) -> Option<TicketId> {
        let tickets = &self.repair_tickets;
        if let Some(ticket) = tickets.take(state::log_time(self.log.as_ref())) {
            return Some(ticket);
        }
        let failures = tickets.stock().failures;
        let _turn = tickets.turn.lock().await;
        loop {
            if let Some(ticket) = tickets.take(state::log_time(self.log.as_ref())) {
                return Some(ticket);
            }
            // All who waited for a block share the answer, or each of them would wait as long as the first.
            if tickets.stock().failures > failures {
                return None;
            }
            self.open_block().await;
        }
    }

    /// Like [`Replication::repair_ticket`], but a huge blob gets a long-lived ticket, so that the caller can verify the whole file
    /// before the ticket expires.
    pub async fn ticket_for_reading(&self, digest: &Digest) -> Option<TicketId> {
        let blob = log::read(self.log.as_ref(), |view| query::blob(view, digest)).ok()?;
        self.ticket_for_size(blob.map_or(0, |blob| blob.size_bytes))
            .await
    }

    async fn ticket_for_size(&self, size_bytes: u64) -> Option<TicketId> {
        if size_bytes < HUGE_BLOB_BYTES {
            return self.repair_ticket().await;
        }
        let command = Command::OpenTickets(OpenTickets {
            kind: TicketKind::Repair,
            node: self.log.node_id(),
            count: 1,
            ttl_ms: HUGE_BLOB_TTL_MS,
        });
        match self.propose(command).await {
            Ok(Response::TicketsOpened { first, .. }) => Some(first),
            response => {
                tracing::info!(?response, "failed to open a ticket for a huge blob");
                None
            }
        }
    }

    async fn open_block(&self) {
        let ttl_ms = self.options.repair_ttl_ms;
        let opened_after = state::log_time(self.log.as_ref());
        let command = Command::OpenTickets(OpenTickets {
            kind: TicketKind::Repair,
            node: self.log.node_id(),
            count: u32::try_from(TICKETS_PER_ENTRY).unwrap_or(u32::MAX),
            ttl_ms,
        });
        let opened = self.propose(command).await;
        let mut stock = self.repair_tickets.stock();
        match opened {
            Ok(Response::TicketsOpened { first, count }) => {
                let numbers = 0..u64::from(count);
                stock.free = numbers
                    .map(|number| TicketId::new(first.index(), number))
                    .collect();
                stock.fresh_until = opened_after.plus_ms(ttl_ms / 10);
            }
            answer => {
                tracing::info!(?answer, "failed to open tickets for copies");
                stock.failures += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::FutureExt as _;
    use futures::future::join_all;
    use metadata::log::LogError;

    use crate::ReplicationOptions;
    use crate::testing::Cluster;

    #[tokio::test(start_paused = true)]
    async fn many_share_entries_and_none_a_ticket() {
        let cluster = Cluster::new(1, 1, 1);
        let replication = &cluster.replication;
        let busy = replication.repair_tickets.turn.lock().await;
        let mut callers: Vec<_> = (0..101)
            .map(|_| Box::pin(replication.repair_ticket()))
            .collect();
        for caller in &mut callers {
            assert!(caller.now_or_never().is_none(), "it waits for its turn");
        }
        // It leaves, and takes no ticket with it.
        drop(callers.remove(7));
        drop(busy);
        let mut tickets = join_all(callers).await;
        for _ in 0..28 {
            tickets.push(replication.repair_ticket().await);
        }
        let tickets: BTreeSet<_> = tickets.into_iter().flatten().collect();
        assert_eq!(tickets.len(), 128, "each has one of its own");
        let entries: BTreeSet<_> = tickets.iter().map(|ticket| ticket.index()).collect();
        assert_eq!(entries.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_ticket_has_most_of_its_time_left() {
        let cluster = Cluster::new(1, 1, 1);
        let fresh_ms = ReplicationOptions::default().repair_ttl_ms / 10;
        let ticket = async || cluster.replication.repair_ticket().await.unwrap().index();
        let first = ticket().await;
        cluster.log.advance_ms(fresh_ms).unwrap();
        assert_eq!(ticket().await, first);
        cluster.log.advance_ms(1).unwrap();
        assert!(ticket().await > first);
    }

    #[tokio::test(start_paused = true)]
    async fn the_ticket_for_a_huge_blob_outlasts_an_hour_of_reading() {
        let cluster = Cluster::new(1, 1, 1);
        for (size_bytes, stays_open) in [(1 << 20, false), (200 << 30, true)] {
            let ticket = cluster.replication.ticket_for_size(size_bytes).await;
            cluster.log.advance_ms(3_600_000).unwrap();
            let open = metadata::query::open_ticket(&cluster.log.snapshot(), ticket.unwrap());
            assert_eq!(open.unwrap().is_some(), stays_open);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_waited_for_a_block_share_its_failure() {
        let cluster = Cluster::new(1, 1, 1);
        let replication = &cluster.replication;
        let busy = replication.repair_tickets.turn.lock().await;
        let mut second = Box::pin(replication.repair_ticket());
        assert!((&mut second).now_or_never().is_none());
        cluster.log.set_failure(Some(LogError::NoLeader));
        replication.open_block().await;
        cluster.log.set_failure(None);
        drop(busy);
        assert_eq!(second.await, None);
        assert!(replication.repair_ticket().await.is_some());
    }
}
