//! Reaches a peer through a third node while the direct link is down. The third node forwards the data without storing
//! it.

use std::sync::Arc;

use metadata::ids::NodeId;

use super::GrpcPeers;
use super::connection::Connection;
use crate::contact::UNREACHED;
use crate::error::PeerError;

impl GrpcPeers {
    /// Returns the connection to use for `node`: the direct connection, or one through a relay if the node is not
    /// directly reachable.
    pub(super) fn route(&self, node: NodeId) -> Result<Arc<Connection>, PeerError> {
        let direct = self.connection(node)?;
        self.demand().note_use(node);
        if !direct.has_bulk() {
            direct.preconnect();
        }
        let detour = direct.detour().clone().filter(|_| !direct.is_reachable());
        Ok(detour.unwrap_or(direct))
    }

    /// Chooses a relay for each peer that is not directly reachable. This runs after each round of pings.
    pub(super) fn review_detours(&self) {
        let all = Vec::from_iter(self.connections.lock().values().cloned());
        for direct in &all {
            let is_cut = direct.pinged_at().is_some() && direct.contact().silence() >= UNREACHED;
            let can_relay = |via: &&Arc<Connection>| {
                let contact = via.contact();
                contact.report().relays_calls && contact.reaches(direct.node) == Some(true)
            };
            let relays = Vec::from_iter(all.iter().take_while(|_| is_cut).filter(can_relay));
            let is_usable =
                |detour: &Arc<Connection>| relays.iter().any(|via| via.address == detour.address);
            let kept = direct.detour().clone().filter(is_usable);
            let nearest = relays
                .iter()
                .min_by_key(|via| via.round_trip_us().unwrap_or(u64::MAX));
            *direct.detour() = kept.or_else(|| direct.through(nearest?).ok().map(Arc::new));
        }
    }
}
